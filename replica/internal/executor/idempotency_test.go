package executor

import (
	"testing"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/metadata"
	"google.golang.org/grpc/status"

	"github.com/understudy-rpc/understudy/internal/wire"
	"github.com/understudy-rpc/understudy/orderstate"
	pb "github.com/understudy-rpc/understudy/proto/understudy/v1"
	"github.com/understudy-rpc/understudy/replica/internal/idempotency"
	"github.com/understudy-rpc/understudy/replica/internal/timers"
)

// A rejection would tell the client that a call which has set its timer was not executed.
func TestTimerQuotaAdmitsRetryWithIdempotencyKey(t *testing.T) {
	m := newKeyedMachine(t, parkOnKey)
	call := func(key string) *idempotency.Call {
		return idempotency.NewCall(method, metadata.Pairs(wire.IdempotencyKey, key), nil)
	}
	m.idempotent.Put(call("executed"), orderstate.OrderInfo{OrderNum: 1}, nil)
	m.app.methods[method].schedules.Store(true)
	m.timers.Add(&pb.Timer{Number: 2, Message: make([]byte, timers.MaxBytes+2)}, false)
	for key, want := range map[string]codes.Code{"executed": codes.OK, "new": codes.ResourceExhausted} {
		e := request(t, 1, "a")
		turn := m.NewTurn(&e.Logged)
		turn.idempotent = call(key)
		if err := turn.Check(0); status.Code(err) != want {
			t.Errorf("Check with key %q = %v, want %v", key, err, want)
		}
	}
}
