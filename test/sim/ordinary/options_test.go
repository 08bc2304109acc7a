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
