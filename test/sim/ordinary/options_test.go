package ordinary

import (
	"strings"
	"testing"

	"github.com/understudy-rpc/understudy/election/memory"
	"github.com/understudy-rpc/understudy/replica"
)

// The outcome of a handler has only the rows that it has written.
func TestOrdinaryHandlersNeedTables(t *testing.T) {
	_, err := replica.New(t.Context(), "etcd:///test", replica.Stateless(), replica.WithOrdinaryHandlers(),
		replica.WithStore(memory.NewStore()))
	if err == nil || !strings.Contains(err.Error(), "WithOrdinaryHandlers") {
		t.Errorf("New has returned %v", err)
	}
}

// A service that forgets the option would pass its tests, and diverge after a power cut.
func TestTablesNeedAKindOfHandler(t *testing.T) {
	ordinary := replica.WithOrdinaryHandlers()
	for name, c := range map[string]struct {
		kind      replica.Kind
		options   []replica.Option
		isRefused bool
	}{
		"no option":         {replica.Tables(rows), nil, true},
		"no table":          {replica.Tables(), nil, true},
		"development":       {replica.Tables(rows), []replica.Option{replica.WithDevelopment()}, true},
		"only an exemption": {replica.Tables(rows), []replica.Option{replica.WithDeterministic(write)}, true},
		"only primary-only": {replica.Tables(rows), []replica.Option{replica.WithPrimaryOnly(write)}, true},
		"ordinary":          {replica.Tables(rows), []replica.Option{ordinary}, false},
		"deterministic":     {replica.Tables(rows), []replica.Option{replica.WithDeterministic()}, false},
		"stateless":         {replica.Stateless(), nil, false},
	} {
		options := append(c.options, replica.WithName("a"), replica.WithStore(memory.NewStore()))
		r, err := replica.New(t.Context(), "test", c.kind, options...)
		if err == nil {
			err = r.Stop(t.Context())
		}
		if c.isRefused {
			wantMentions(t, name, err, "replica.WithOrdinaryHandlers()", "replica.WithDeterministic()")
		} else if err != nil {
			t.Errorf("%s: %v", name, err)
		}
	}
}

// wantMentions checks that there is an error, and that it contains all the parts.
func wantMentions(t *testing.T, subject string, err error, parts ...string) {
	t.Helper()
	for _, part := range parts {
		if err == nil || !strings.Contains(err.Error(), part) {
			t.Errorf("%s: got %v, want an error with %q", subject, err, part)
		}
	}
}

func TestMethodCannotBeDeterministicAndPrimaryOnly(t *testing.T) {
	const service = "ordinary.Service"
	type names struct {
		deterministic, primaryOnly string
		isRefused                  bool
	}
	forEach(t, map[string]names{
		"one method":                 {write, write, true},
		"one service":                {service, service, true},
		"in a primary-only service":  {write, service, true},
		"in a deterministic service": {service, write, false},
		"two methods":                {write, keyless, false},
	}, func(t *testing.T, c names) {
		primaryOnly := replica.WithPrimaryOnly(c.primaryOnly)
		g := build{options: []replica.Option{primaryOnly}}.start(t)

		both := build{options: []replica.Option{primaryOnly, replica.WithDeterministic(c.deterministic)}}
		err := g.Deploy(both.release(), g.backup())
		if c.isRefused {
			wantMentions(t, "Deploy", err, c.deterministic, "WithDeterministic", "WithPrimaryOnly")
		} else {
			g.must(err)
		}
	})
}

// Serve advises this change for a server with interceptors, and names the stop that it needs.
func TestPrimaryOnlyMethodBecomesOrdinaryAtAStopOfAllReplicas(t *testing.T) {
	inBubble(t, func(t *testing.T) {
		current := build{isDeterministic: true, options: []replica.Option{replica.WithPrimaryOnly(write)}}
		g := current.start(t)
		g.write("ann", appendTo("ann", "x"))

		backup := g.backup()
		wantMentions(t, "rolling upgrade", g.Deploy(build{}.release(), backup), "primary-only")
		g.must(g.Deploy(current.release(), backup))

		g.must(g.conn.Close())
		for i := range 3 {
			g.Stop(i)
		}
		g.must(g.Deploy(build{}.release()))
		g.conn = g.Dial("client")
		g.write("ann", appendTo("ann", "y"))
		g.wantRow("ann", "xy")
	})
}

// The handler that the author meant would silently be ordinary.
func TestMistypedExemptionIsRefused(t *testing.T) {
	inBubble(t, func(t *testing.T) {
		g := build{}.start(t)
		mistyped := build{options: []replica.Option{replica.WithDeterministic(write + "s")}}
		if err := g.Deploy(mistyped.release(), g.backup()); err == nil || !strings.Contains(err.Error(), write+"s") {
			t.Errorf("Deploy has returned %v", err)
		}
	})
}
