package nested

import (
	"cmp"
	"context"
	"fmt"
	"math/rand/v2"
	"slices"
	"sync"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/understudy-rpc/understudy/internal/slot"
	"github.com/understudy-rpc/understudy/internal/tables"
	"github.com/understudy-rpc/understudy/internal/turn"
	"github.com/understudy-rpc/understudy/orderstate"
	pb "github.com/understudy-rpc/understudy/proto/understudy/v1"
)

// A flow is the calls from one key to one slot, which must arrive in their order.
type flow struct{ key, slot int }

// A shardedService has shards that can die and return, and slots that can move. It checks the order
// of the calls that it executes.
type shardedService struct {
	*fakePrimary

	posted map[flow]int
	turns  orderstate.OrderNum

	state    sync.Mutex
	owners   map[int]string // by slot; the default is "a"
	isDead   map[string]bool
	executed map[flow]int
	lookups  int

	hideEvery  int               // the sender learns the slot of each nth call only from a Moved reply
	interrupts int               // how many of the next batches end after they have got tickets
	failures   int               // how many of the next lookups fail
	openedAt   map[uint64]string // the shard of each session
	arrived    []flow            // of the executed calls
}

func newShardedService(t *testing.T) *shardedService {
	s := &shardedService{fakePrimary: lead(t, nil), posted: map[flow]int{}, owners: map[int]string{},
		isDead: map[string]bool{}, executed: map[flow]int{}, openedAt: map[uint64]string{}}
	s.sender.cfg.Callees.all[0] = movingShard{fakeShards{fakePrimary: s.fakePrimary}, s}
	s.sender.cfg.Log = s
	return s
}

func (s *shardedService) AwaitStable(context.Context, orderstate.OrderNum) (err error) {
	s.locked(func() {
		if s.interrupts > 0 {
			s.interrupts--
			err = context.Canceled
		}
	})
	return err
}

// settle waits until the deliveries are idle, and checks their structures.
func (s *shardedService) settle() {
	s.t.Helper()
	synctest.Wait()
	s.caller.mu.Lock()
	defer s.caller.mu.Unlock()

	err := s.sender.outbox.valid()
	for _, q := range s.sender.outbox.queues {
		err = cmp.Or(err, q.delivery.lines.valid())
	}
	if err != nil {
		s.t.Error(err)
	}
}

func (s *shardedService) locked(f func()) {
	s.state.Lock()
	defer s.state.Unlock()
	f()
}

func (s *shardedService) ownerOf(id int) string {
	if owner, ok := s.owners[id]; ok {
		return owner
	}
	return "a"
}

// send commits the next call of f.
func (s *shardedService) send(f flow) {
	s.turns++
	value, _ := EncodeCall(&pb.OneWayCall{Target: s.Name(), Method: fmt.Sprint(f.key, f.slot, s.posted[f])})
	s.posted[f]++
	at := Position{Entry: orderstate.OrderInfo{OrderNum: s.turns}}
	_ = s.rows.Apply(at.Row([]string{fmt.Sprint(f.key)}, value).Writes())
}

// pause pauses the calls from a key, as a move of that key does.
func (s *shardedService) pause(ctx context.Context, key int) (resume func(), err error) {
	return s.sender.Pause(ctx, func(r tables.Row, _ string) bool { return slot.Root(r.Key) == fmt.Sprint(key) })
}

func (s *shardedService) wantExecuted(flows ...flow) {
	s.t.Helper()
	s.locked(func() {
		for _, f := range flows {
			if s.executed[f] != s.posted[f] {
				s.t.Errorf("%+v: %d of %d calls were executed", f, s.executed[f], s.posted[f])
			}
		}
	})
}

// A movingShard is a shard of a shardedService.
type movingShard struct {
	fakeShards
	service *shardedService
}

func (m movingShard) Shard(name string) turn.Callee {
	m.name = name
	m.slot = 0
	return m
}

func (m movingShard) NewChannel(context.Context, uint64, turn.Session) turn.Channel { return m }

func (m movingShard) Open(ctx context.Context) (turn.Session, error) {
	sess, err := m.fakePrimary.Open(ctx)
	m.service.locked(func() { m.service.openedAt[sess.Number] = m.name })
	return sess, err
}

func (m movingShard) RouteOneWay(call *pb.OneWayCall) turn.Route {
	r := &movingRoute{shard: m}
	_, _ = fmt.Sscan(call.GetMethod(), new(int), &r.slot, &r.number)
	return r
}

// A movingRoute sends a call whose slot it does not know to the shard "a".
type movingRoute struct {
	shard   movingShard
	slot    int
	number  int // of the call in its flow
	moves   int
	retryAt time.Time
}

func (r *movingRoute) Locate(context.Context) (to turn.Callee, id int, _ error) {
	s := r.shard.service
	s.state.Lock()
	defer s.state.Unlock()
	s.lookups++
	if s.failures > 0 {
		s.failures--
		return nil, 0, errNoConnection
	}
	isHidden := s.hideEvery > 0 && r.number%s.hideEvery == 0
	if isHidden && r.moves == 0 {
		return r.shard.Shard("a"), turn.UnknownSlot, nil
	}
	return r.shard.Shard(s.ownerOf(r.slot)), r.slot, nil
}

func (r *movingRoute) Redirect(turn.EffectResult) {
	r.moves++
	r.retryAt = time.Now().Add(time.Duration(r.slot%2) * time.Millisecond) // half of the slots back off
}

func (r *movingRoute) IsDue() bool { return !time.Now().Before(r.retryAt) }

// Deliver takes a millisecond, or until the shard has returned.
func (m movingShard) Deliver(calls []*pb.OneWayCall, tickets []turn.Ticket, _ turn.ResendFunc) []turn.EffectResult {
	s := m.service
	for isDead := true; isDead && s.t.Context().Err() == nil; {
		time.Sleep(time.Millisecond)
		s.locked(func() { isDead = s.isDead[m.name] })
	}

	results := make([]turn.EffectResult, len(calls))
	s.locked(func() {
		hasSlot := map[int]bool{}
		for i, call := range calls {
			var f flow
			var number int
			_, _ = fmt.Sscan(call.GetMethod(), &f.key, &f.slot, &number)
			if at := s.openedAt[tickets[i].Session.Number]; at != m.name {
				s.t.Errorf("%+v: call %d arrived at shard %q with a ticket for %q", f, number, m.name, at)
			}
			if hasSlot[f.slot] {
				s.t.Errorf("a batch has two calls of slot %d", f.slot)
			}
			hasSlot[f.slot] = true

			if s.ownerOf(f.slot) != m.name {
				results[i] = turn.EffectResult{Moved: true, NotExecuted: true}
				continue
			}
			if number != s.executed[f] {
				s.t.Errorf("%+v: call %d arrived instead of call %d", f, number, s.executed[f])
			}
			s.executed[f]++
			s.arrived = append(s.arrived, f)
		}
	})
	return results
}

// stop lets the batches in flight end before the test does.
func (s *shardedService) stop() {
	s.locked(func() { clear(s.isDead) })
	time.Sleep(10 * time.Second)
	for f := range s.posted {
		s.wantExecuted(f)
	}

	s.settle()
	if n := len(s.sender.outbox.queues); n > 0 {
		s.t.Errorf("%d queues remain after the last call", n)
	}
}

// act takes a random step.
func (s *shardedService) act(random *rand.Rand, pauses *sync.WaitGroup) {
	f := flow{key: random.IntN(3), slot: random.IntN(6)}
	delay := time.Duration(random.IntN(1<<random.IntN(10)))*time.Millisecond + time.Microsecond
	switch random.IntN(14) {
	case 0:
		shard := string(rune('a' + random.IntN(3)))
		s.locked(func() { s.isDead[shard] = !s.isDead[shard] })
	case 1:
		s.locked(func() { s.owners[f.slot] = string(rune('a' + random.IntN(3))) })
	case 2:
		pauses.Go(func() {
			ctx, cancel := context.WithTimeout(s.t.Context(), delay)
			defer cancel()
			if resume, err := s.pause(ctx, f.key); err == nil {
				<-ctx.Done()
				resume()
			}
		})
	case 3:
		s.locked(func() { s.interrupts = 1 })
	case 4:
		s.locked(func() { s.failures = 1 })
	case 5, 6, 7:
		time.Sleep(delay)
	default:
		s.send(f)
	}
}

func TestOutboxKeepsItsOrderWhileShardsDieReturnAndMove(t *testing.T) {
	for name, hideEvery := range map[string]int{"known keys": 0, "unknown keys": 1, "some unknown keys": 3} {
		for seed := range uint64(30) {
			t.Run(fmt.Sprint(name, "/", seed), func(t *testing.T) {
				synctest.Test(t, func(t *testing.T) {
					s := newShardedService(t)
					s.hideEvery = hideEvery
					random := rand.New(rand.NewPCG(seed, 0))
					var pauses sync.WaitGroup
					for range 400 {
						s.act(random, &pauses)
						s.settle()
					}
					pauses.Wait()
					s.stop()
				})
			})
		}
	}
}

func TestCallWithAnUnknownKeyDoesNotOvertakeARedirectedOne(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		moved := flow{slot: 1}
		s := newShardedService(t)
		s.locked(func() {
			s.hideEvery = 1
			s.isDead["b"] = true
			s.owners[moved.slot] = "b"
		})
		s.send(moved)
		time.Sleep(time.Second)

		s.locked(func() { s.owners[moved.slot] = "a" })
		s.send(moved)
		time.Sleep(time.Second)
		s.stop()
	})
}

func TestBusyLanesDoNotStarveOthers(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		s := newShardedService(t)
		s.locked(func() { s.isDead["a"] = true })
		var want []flow
		for range 3 {
			for id := range 2 * maxBatch {
				want = append(want, flow{slot: id})
				s.send(flow{slot: id})
			}
		}

		s.settle()
		s.stop()
		if !slices.Equal(s.arrived, want) {
			t.Errorf("the shard has not got the oldest calls first: %v", s.arrived)
		}
	})
}

func TestPausedCallLeavesAtOnceWhenResumed(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		s := newShardedService(t)
		resume, err := s.pause(t.Context(), 0)
		if err != nil {
			t.Fatal(err)
		}
		s.send(flow{})
		time.Sleep(time.Second + time.Millisecond)

		resume()
		time.Sleep(2 * time.Millisecond) // Deliver takes one
		s.wantExecuted(flow{})
		s.stop()
	})
}

func TestLaneDoesNotWaitForAShardThatHasLostItsSlot(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		moved := flow{slot: 1}
		s := newShardedService(t)
		for _, f := range []flow{{}, moved} { // the first keeps the shard busy
			s.send(f)
			s.settle()
		}
		s.locked(func() { s.owners[moved.slot] = "b" })

		time.Sleep(2*time.Millisecond + time.Microsecond) // each Deliver takes one
		s.wantExecuted(moved)
		s.stop()
	})
}

func TestCallDoesNotOvertakeOneBehindAPausedCall(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		s := newShardedService(t)
		paused := flow{key: 1, slot: 1}
		other := flow{key: 2, slot: 1}
		s.locked(func() { s.isDead["a"] = true })
		for _, f := range []flow{{}, paused, other} { // the first keeps the shard busy
			s.send(f)
			time.Sleep(time.Second)
		}

		resume, err := s.pause(t.Context(), paused.key)
		if err != nil {
			t.Fatal(err)
		}
		s.send(other)
		s.locked(func() { s.isDead["a"] = false })
		time.Sleep(time.Second)
		s.wantExecuted(other)
		resume()
		s.stop()
	})
}

func TestCallsForADeadShardAreRarelyRoutedButFollowTheirSlots(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		const stuck, healthy = 500, 0
		s := newShardedService(t)
		s.locked(func() {
			s.isDead["a"] = true
			s.owners[healthy] = "b"
		})
		for id := range stuck {
			s.send(flow{slot: 1 + id})
			synctest.Wait()
		}
		time.Sleep(time.Second)

		s.locked(func() { s.lookups = 0 })
		for range 100 {
			s.send(flow{slot: healthy})
			time.Sleep(10 * time.Millisecond)
		}
		s.locked(func() {
			if limit := 6 * stuck; s.lookups > limit {
				t.Errorf("a second took %d lookups, want at most %d", s.lookups, limit)
			}
			s.owners[stuck] = "b"
		})

		time.Sleep(2 * deliveryRetryInterval)
		s.wantExecuted(flow{slot: healthy}, flow{slot: stuck})
		s.stop()
	})
}

func TestCallForAHealthyShardLeavesAtOnceBesideADeadOne(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		healthy := flow{slot: 1}
		s := newShardedService(t)
		s.locked(func() {
			s.isDead["a"] = true
			s.owners[healthy.slot] = "b"
		})
		s.send(flow{})

		for range 10 {
			time.Sleep(time.Second)
			s.send(healthy)
			time.Sleep(2 * time.Millisecond) // Deliver takes one
			s.wantExecuted(healthy)
		}
		s.stop()
	})
}

func TestRoundsDoNotExamineTheCallsForDeadShards(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		const stuck, healthy = 500, 0
		s := newShardedService(t)
		s.locked(func() {
			s.isDead["a"] = true
			s.isDead["c"] = true
			s.owners[healthy] = "b"
			for id := 1; id <= stuck; id += 2 {
				s.owners[id] = "c"
			}
		})
		for id := range stuck {
			s.send(flow{slot: 1 + id})
		}
		time.Sleep(time.Second)

		// A round asks a pause about each call that it examines.
		var examined atomic.Int64
		resume, err := s.sender.Pause(t.Context(), func(tables.Row, string) bool {
			examined.Add(1)
			return false
		})
		if err != nil {
			t.Fatal(err)
		}
		for range 100 {
			s.send(flow{slot: healthy})
			time.Sleep(10 * time.Millisecond)
		}
		if got, limit := examined.Load(), int64(20*stuck); got > limit {
			t.Errorf("the rounds of a second examined %d calls, want at most %d", got, limit)
		}

		s.wantExecuted(flow{slot: healthy})
		resume()
		s.stop()
	})
}
