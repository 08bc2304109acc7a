package demo

import (
	"encoding/json"
	"strings"
	"testing"

	"github.com/understudy-rpc/understudy/replica"
)

// parseView builds a view from lines of the form "name role epoch executed [in-sync...]" or "name
// down".
func parseView(t *testing.T, lines ...string) view {
	t.Helper()
	var v view
	for _, line := range lines {
		f := strings.Fields(line)
		r := replicaView{name: f[0], up: f[1] != "down"}
		if r.up {
			r.status.Role = replica.Role(f[1])
			r.status.Epoch, r.status.Executed = number(t, f[2]), number(t, f[3])
			r.status.InSync = f[4:]
		}
		v = append(v, r)
	}
	return v
}

func number(t *testing.T, s string) (n uint64) {
	t.Helper()
	for _, d := range s {
		n = n*10 + uint64(d-'0')
	}
	return n
}

func TestViewChecksSyncAndConvergence(t *testing.T) {
	t.Parallel()
	for _, c := range []struct {
		name         string
		view         view
		primary      string
		inSyncErr    string // expected error; empty for nil
		convergedErr string
	}{
		{"healthy", parseView(t, "a primary 5 9 a b c", "b backup 5 9", "c backup 5 9"), "a", "", ""},
		{"single replica", parseView(t, "a primary 5 9 a"), "a", "", ""},
		{"no primary", parseView(t, "a backup 5 9", "b taking_over 5 9"), "", "no primary", "no primary"},
		{"backup down", parseView(t, "a primary 5 9 a b", "b down"), "a", "b is down", "b is down"},
		{"dead replica still listed in-sync", parseView(t, "a down", "b primary 7 9 a b c", "c backup 7 9"), "b",
			"a is down", "a is down"},
		{"replica joining", parseView(t, "a primary 5 9 a", "b joining 0 0"), "a",
			"b is joining in epoch 0, a is primary in epoch 5", "b is joining in epoch 0, a is primary in epoch 5"},
		{"backup not in-sync", parseView(t, "a primary 5 9 a c", "b backup 5 9", "c backup 5 9"), "a",
			"b is not in-sync", "b is not in-sync"},
		{"stale primary", parseView(t, "a primary 5 9 a b", "b primary 7 9 b"), "b",
			"a is primary in epoch 5, b is primary in epoch 7", "a is primary in epoch 5, b is primary in epoch 7"},
		{"backup in an old epoch", parseView(t, "a primary 7 9 a b", "b backup 5 9"), "a",
			"b is backup in epoch 5, a is primary in epoch 7", "b is backup in epoch 5, a is primary in epoch 7"},
		{"backup lagging", parseView(t, "a primary 5 9 a b", "b backup 5 8"), "a", "",
			"a has executed up to 9, b to 8"},
		{"first replica lagging", parseView(t, "a backup 5 8", "b primary 5 9 a b"), "b", "",
			"a has executed up to 8, b to 9"},
		{"backup ahead because polled later", parseView(t, "a backup 5 9", "b primary 5 8 a b"), "b", "",
			"a has executed up to 9, b to 8"},
	} {
		t.Run(c.name, func(t *testing.T) {
			t.Parallel()
			primary, ok := c.view.primary()
			if primary.name != c.primary || ok != (c.primary != "") {
				t.Errorf("primary() = %q, %v; want %q", primary.name, ok, c.primary)
			}
			if text(c.view.checkInSync()) != c.inSyncErr {
				t.Errorf("checkInSync() = %v, want %q", c.view.checkInSync(), c.inSyncErr)
			}
			if text(c.view.checkConverged()) != c.convergedErr {
				t.Errorf("checkConverged() = %v, want %q", c.view.checkConverged(), c.convergedErr)
			}
		})
	}
}

func text(err error) string {
	if err == nil {
		return ""
	}
	return err.Error()
}

func TestViewString(t *testing.T) {
	t.Parallel()
	for want, v := range map[string]view{
		"primary b   epoch 12   in-sync b c":           parseView(t, "a down", "b primary 12 9 c b", "c backup 12 9"),
		"no primary (a down, b taking_over, c backup)": parseView(t, "a down", "b taking_over 12 9", "c backup 5 9"),
	} {
		if got := v.String(); got != want {
			t.Errorf("got  %q\nwant %q", got, want)
		}
	}
}

func TestReferenceReplicaPrefersPrimary(t *testing.T) {
	t.Parallel()
	v := parseView(t, "a down", "b backup 5 9", "c primary 5 9 b c")
	for _, c := range []struct{ known, want string }{{"b c", "c"}, {"b", "b"}, {"a b", "a"}, {"", ""}} {
		states := map[string]json.RawMessage{}
		for _, name := range strings.Fields(c.known) {
			states[name] = nil
		}
		if got := reference(v, states); got != c.want {
			t.Errorf("reference with states of %q = %q, want %q", c.known, got, c.want)
		}
	}
}
