package understudy

import (
	"context"
	crand "crypto/rand"
	"hash/crc32"
	"math/rand/v2"
	"time"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/proto"

	"github.com/understudy-rpc/understudy/internal/turn"
)

// Now returns the time of the turn that ctx belongs to: the primary recorded it when it ordered the
// message, in microseconds, by its wall clock, and it never goes back from one turn to the next. So
// it is as right as the clock of the machine that leads: it leaps ahead with that clock, and where
// a clock was ahead and is set right, or a replica takes over whose clock is behind, Now goes on at
// half speed until that clock has caught up: after an hour that was too much, within two hours. It
// is ahead of the primary's clock by no more than the clocks of two primaries differ, or one clock
// from itself before it was set; and it never stands still. What a read-only method sees is the
// primary's time, too, but recorded nowhere: from one primary to the next it may go back.
//
// Outside of a turn (in a unit test of a handler, say) it is time.Now.
func Now(ctx context.Context) time.Time {
	if t := turn.FromContext(ctx); t != nil {
		return t.Now()
	}
	return time.Now()
}

// Rand returns the turn's source of random numbers, the same on every replica that takes the turn,
// and not to be guessed by clients. It must not be used concurrently, nor after the turn: a
// streaming handler calls Rand again when it has waited. Outside of a turn it is seeded afresh.
func Rand(ctx context.Context) *rand.Rand {
	if t := turn.FromContext(ctx); t != nil {
		return t.Rand()
	}
	var seed [32]byte
	_, _ = crand.Read(seed[:]) // never fails, says its documentation
	return rand.New(rand.NewChaCha8(seed))
}

// Once lets a handler learn what isn't in the group's state: a price from another service, or the
// result of a payment. f runs on the primary, and not on the backups, which are sent what it has
// returned. So every replica's handler goes on with the same bytes, or the same error, which is a
// gRPC status: its code, message and details.
//
//	receipt, err := understudy.Once(ctx, func(ctx context.Context) ([]byte, error) {
//		return payments.Charge(ctx, understudy.CallID(ctx), amount)
//	})
//
// f runs at least once. If the primary dies before the backups have the result, the next one calls
// its own f, with the same [CallID]: whatever f does must not harm when it is done again. It is
// called only when every in-sync replica holds the request. So nothing is ever done outside for a
// call that is lost then; and all calls of the group wait for one more round trip between the
// replicas, and for f. Give f a time limit: its ctx has none. That ends when this replica isn't a
// member any more, and then Once doesn't wait for f.
//
// More than 64 KiB are the error ResourceExhausted, on every replica. A panic of f's is
// Internal. A handler does one such thing at a time. Outside of a turn, and in a read-only method,
// Once just calls f.
func SideEffect(ctx context.Context, f func(ctx context.Context) ([]byte, error)) ([]byte, error) {
	t := turn.FromContext(ctx)
	if t == nil || t.Effects == nil {
		return f(ctx)
	}
	result, err := t.Perform(&turn.Effect{Name: "understudy.Once", Digest: sideEffectDigest, MaxBytes: 64 << 10,
		Do: func(ctx context.Context, info turn.EffectInfo) (result turn.EffectResult) {
			result.Message, result.Err = f(context.WithValue(ctx, idempotencyKey{}, info.ID))
			return result
		}})
	if err != nil {
		return nil, err
	}
	return result.Message, result.Err
}

var sideEffectDigest = crc32.ChecksumIEEE([]byte("understudy.Once"))

type idempotencyKey struct{}

// CallID names what a turn does outside its group, in the context that [Once] gives its function.
// It is the same each time the function is called for this turn, whichever replica does it; and no
// other turn has it, of any group. So it serves as the idempotency key of what is called. Elsewhere
// it is empty.
func IdempotencyKey(ctx context.Context) string {
	id, _ := ctx.Value(idempotencyKey{}).(string)
	return id
}

// At lets the group call one of its own unary methods at a time: a timer. It is part of the state.
// So it runs out once, whoever leads by then: some 25 ms late at most, or a second while the
// primary evicts a replica, or when the group takes calls again, if it didn't. A time that is over
// runs out soon.
//
//	understudy.At(ctx, understudy.Now(ctx).Add(time.Minute), gamepb.Game_EndRound_FullMethodName, round)
//
// The method is called with m, in a turn of its own, as if a client had called it. Nobody has the
// reply; an error is logged. There is no way to take a timer back: let the method see in the state
// whether it is still wanted.
//
// The error InvalidArgument says that the group has no such method that changes its state,
// ResourceExhausted that m has more than 64 KiB, or that too many timers run. A group has 100,000
// at most, with 64 MiB together. One client's calls, and their timers in turn, may have half as
// many as are left: a third, if nobody else has any. FailedPrecondition says that ctx isn't a
// turn's: a read-only method's isn't.
func Schedule(ctx context.Context, t time.Time, method string, m proto.Message) error {
	current := turn.FromContext(ctx)
	if current == nil || current.Effects == nil {
		return status.Error(codes.FailedPrecondition, "understudy: At was called outside of a turn")
	}
	b, err := proto.MarshalOptions{Deterministic: true}.Marshal(m)
	if err != nil {
		return status.Errorf(codes.Internal, "understudy: At: marshalling the message: %v", err)
	}
	return current.Effects.Schedule(current, t.UnixMicro(), method, b)
}

// Wait lets a streaming handler wait until cond holds: a change of the service's state, which
// another call makes. The turn ends here, and the handler goes on in the turn that makes cond true.
//
// cond reads the service's state, and the handler's variables. It is called in turns, often, and
// must be quick. Wait returns at once if cond holds. It returns a status error if the call is over
// before: its client has gone, say. Outside of a streaming handler's turn, and in a read-only one,
// it returns FailedPrecondition.
func Wait(ctx context.Context, cond func() bool) error {
	if s := streaming(ctx); s != nil {
		return s.Wait(cond)
	}
	return status.Error(codes.FailedPrecondition, "understudy: Wait was called outside of a streaming handler")
}

// Go begins a goroutine of a handler's: one that calls another service, say, while the handler
// calls a third one; or, of a streaming handler's, one that sends while the handler receives. It
// runs in turns, as the handler does, and never at the same time as another one, so it needs no
// mutex. A goroutine that is begun with the go statement would do what it does at another time on
// each replica.
//
// f gets ctx. It begins when the present turn's handler waits. The function that Go returns waits
// until f has returned; it may be called more than once, or not at all. A panic of f ends the call,
// as one of the handler does.
//
// A unary handler's turn is over when all have returned that it has begun. When a streaming handler
// returns, or its call is over, whatever f waits for returns an error. Outside of a turn, as in a
// unit test, and in a read-only method f runs in a goroutine of its own.
func Go(ctx context.Context, f func(context.Context)) (wait func()) {
	if s := streaming(ctx); s != nil {
		return s.Go(func() { f(ctx) })
	}
	if t := turn.FromContext(ctx); t != nil && t.Effects != nil {
		return t.Effects.Spawn(t, func() { f(ctx) })
	}
	done := make(chan struct{})
	go func() {
		defer close(done)
		f(ctx)
	}()
	return func() { <-done }
}

// Local gives a streaming call a message of its own, in which the handler keeps where it is. It is
// part of the state: a replica that joins the group gets it.
//
// A handler's place in its code can't be sent to another replica. So the one that joins calls the
// handler again, after Restore. There Local fills m in with what it had, and returns true. The
// handler must then go to where it waited, and on its way send nothing, and change nothing that
// Restore has brought. So m must be true whenever the handler waits: in Recv, Send and Wait. A
// handler that is a loop around Recv or Wait gets there by itself:
//
//	again := understudy.Local(ctx, at)   // at is a message of the service's
//	if !again {
//		... what is done once, when the call begins
//	}
//	for {
//		m, err := stream.Recv()
//		...
//		at.Received++                     // before the next Recv
//	}
//
// Call it once, first. Without it a call works, and survives the death of replicas; but no replica
// can join while it is open, and after ten seconds of waiting the join ends it with Aborted. So it
// is with a message of more than 512 KiB.
//
// Outside of a streaming handler's turn it does nothing, and returns false.
func StreamState(ctx context.Context, m proto.Message) (resumed bool) {
	if s := streaming(ctx); s != nil {
		return s.StreamState(m)
	}
	return false
}

// Last lets a read-only streaming handler go on where it was: a watch, say, of which the primary
// has died. (Read-only methods have option idempotency_level = NO_SIDE_EFFECTS.) The next primary
// calls the handler anew, with the same request. There Last fills m in with the last message that
// the client has, and returns true; the handler then sends what comes after that.
//
// Call it once, before anything is sent. Without it the client is told Unavailable when the primary
// dies, unless nothing had come yet. In other handlers it does nothing, and returns false: their
// calls go on by themselves.
func LastDelivered(ctx context.Context, m proto.Message) (resumed bool) {
	if s := streaming(ctx); s != nil {
		return s.LastDelivered(m)
	}
	return false
}

// StreamID names a streaming call within its group: it is the same on every replica, for as long as
// the call lasts, and no other call has had it. It is 0 outside of a streaming handler's turn.
func StreamID(ctx context.Context) uint64 {
	if s := streaming(ctx); s != nil {
		return s.ID()
	}
	return 0
}

func streaming(ctx context.Context) turn.Streaming {
	if t := turn.FromContext(ctx); t != nil {
		return t.Streaming()
	}
	return nil
}
