package executor

import (
	"slices"
	"testing"

	"google.golang.org/grpc/metadata"

	"github.com/understudy-rpc/understudy/internal/wire"
	"github.com/understudy-rpc/understudy/replica/internal/state/idempotency"
)

func TestIdempotencyKeyIsLockedOnce(t *testing.T) {
	t.Parallel()
	caller := metadata.Pairs(wire.IdempotencyKey, "key")
	want := []string{"row", idempotency.NewCall(method, caller, nil).LockKey()}
	for _, keys := range [][]string{{"row"}, want} {
		turn := &Turn{scope: scopeKeys, method: newMachine(new(lineStore)).app.Method(method)}
		turn.caller = caller
		turn.keys = keys
		turn.lock.Keys = keys

		turn.bindIdempotencyKey()
		if !slices.Equal(turn.lock.Keys, want) {
			t.Errorf("a call with the keys %q locks %q, want %q", keys, turn.lock.Keys, want)
		}
	}
}
