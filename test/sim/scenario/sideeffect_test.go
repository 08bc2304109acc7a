package scenario

import (
	"context"
	"fmt"
	"slices"
	"strings"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/credentials/insecure"
	"google.golang.org/grpc/metadata"
	"google.golang.org/grpc/status"

	"github.com/understudy-rpc/understudy"
	"github.com/understudy-rpc/understudy/interceptor"
	"github.com/understudy-rpc/understudy/replica"
	"github.com/understudy-rpc/understudy/understudytest"
	"github.com/understudy-rpc/understudy/understudytest/simnet"
)

// shop is an external system that issues a numbered receipt for each purchase.
type shop struct {
	mu       sync.Mutex
	sold     int
	receipts map[string][]string // by idempotency key
	failures []string            // reported by handlers
}

func (s *shop) fail(msg string) {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.failures = append(s.failures, msg)
}

func (s *shop) buy(id, name string) string {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.sold++
	receipt := fmt.Sprintf("%s, %d", name, s.sold)
	s.receipts[id] = append(s.receipts[id], receipt)
	return receipt
}

// buyer is a ledger whose handler makes two purchases as side effects.
type buyer struct {
	*ledger
	shop *shop
}

func (b *buyer) add(ctx context.Context, name string) (int64, error) {
	if strings.HasSuffix(name, "5") {
		return b.addConcurrently(ctx, name)
	}
	var recorded []string
	for range 2 {
		receipt, err := understudy.SideEffect(ctx, "effect", func(ctx context.Context) ([]byte, error) {
			time.Sleep(100 * time.Microsecond)
			if strings.HasSuffix(name, "3") {
				return nil, status.Error(codes.NotFound, b.shop.buy(understudy.IdempotencyKey(ctx), name))
			}
			return []byte(b.shop.buy(understudy.IdempotencyKey(ctx), name)), nil
		})
		if err != nil {
			if status.Code(err) != codes.NotFound {
				return 0, err
			}
			receipt = []byte(status.Convert(err).Message())
		}
		recorded = append(recorded, string(receipt))
	}
	n, err := b.ledger.add(ctx, name)
	b.ledger.recordEffect(strings.Join(recorded, "; "))
	return n, err
}

// addConcurrently makes both purchases concurrently. The second finishes first.
func (b *buyer) addConcurrently(ctx context.Context, name string) (int64, error) {
	var recorded []string
	for i := range 2 {
		understudy.Go(ctx, func(ctx context.Context) {
			receipt, err := understudy.SideEffect(ctx, "effect", func(ctx context.Context) ([]byte, error) {
				time.Sleep(time.Duration(3-i) * time.Millisecond)
				return []byte(b.shop.buy(understudy.IdempotencyKey(ctx), name)), nil
			})
			if err == nil {
				recorded = append(recorded, string(receipt))
			}
		})
	}
	third, err := understudy.SideEffect(ctx, "effect", func(context.Context) ([]byte, error) {
		time.Sleep(4 * time.Millisecond)
		return []byte("third"), nil
	})
	if err == nil && (string(third) != "third" || len(recorded) != 2) {
		b.shop.fail(fmt.Sprintf("%s: third side effect returned %q with receipts %v, want two receipts",
			name, third, recorded))
	}
	n, err := b.ledger.add(ctx, name)
	b.ledger.recordEffect(strings.Join(recorded, "; "))
	return n, err
}

// check compares the receipts in the ledger with those that the shop issued.
func (s *shop) check(t *testing.T, entries []entry) {
	for _, msg := range s.failures {
		t.Error(msg)
	}
	at := map[string]entry{}
	for _, e := range entries {
		at[e.Name] = e
	}
	recorded := 0
	for id, receipts := range s.receipts {
		name, _, _ := strings.Cut(receipts[0], ", ")
		e, ok := at[name]
		if !ok {
			t.Errorf("key %s has receipts %v, but its call is not in the ledger", id, receipts)
			continue
		}
		if !strings.Contains(id, fmt.Sprintf("-%d-", e.OrderNum)) {
			t.Errorf("key %s was used by %q but does not contain its order number %d", id, name, e.OrderNum)
		}
		isRecorded := func(one string) bool { return slices.Contains(strings.Split(e.Effect, "; "), one) }
		if slices.ContainsFunc(receipts, isRecorded) {
			recorded++
		}
	}
	if recorded != 2*len(entries) {
		t.Errorf("%d calls recorded %d receipts, want two each", len(entries), recorded)
	}
}

// The primary crashes during side effects. All replicas record the same results, no side effect
// runs for a call that is lost, and a repeated side effect has the same idempotency key.
func TestSideEffectResultIsSameOnEveryReplica(t *testing.T) {
	forEachLevel(t, 24, func(t *testing.T, level understudy.Level, k int) {
		s := &shop{receipts: map[string][]string{}}
		c := understudytest.New(t, 3, func(r grpc.ServiceRegistrar) replica.Snapshotter {
			b := &buyer{&ledger{}, s}
			r.RegisterService(&counterDesc, b)
			return b
		}, understudytest.Level(level), understudytest.Logger(verbose), passive(k))
		l := startLoad(t, c, 2, 200*time.Microsecond)
		time.Sleep(5 * time.Millisecond)
		atMessage(c, func(l simnet.Link) bool { return l.From == "replica0" || l.To == "replica0" }, 1+3*k,
			func() { c.Crash(0) })
		time.Sleep(10 * time.Millisecond)
		c.Reap(0)
		time.Sleep(20 * time.Millisecond)
		l.finish()
		c.AwaitInSync(2)
		c.AwaitExecuted()
		l.check(allExcept(3, 0))
		s.check(t, c.State(1).(*buyer).all())
	})
}

// Side effects started with understudy.Go run concurrently, and their goroutines resume in the same
// order on every replica.
func TestSideEffectsRunConcurrently(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		s := &shop{receipts: map[string][]string{}}
		c := newReflected(t, 3, func(r grpc.ServiceRegistrar) replica.Snapshotter {
			b := &buyer{&ledger{}, s}
			r.RegisterService(&counterDesc, b)
			return b
		}, understudytest.Logger(verbose))
		conn := c.Dial("client")
		if _, err := add(t.Context(), conn, "first"); err != nil {
			t.Fatal(err)
		}
		began := time.Now()
		if _, err := add(t.Context(), conn, "call 5"); err != nil {
			t.Fatal(err)
		}
		if took := time.Since(began); took > 7*time.Millisecond { // the side effects take 3, 2 and 4 ms
			t.Errorf("the call took %v, want at most 7ms", took)
		}
		c.AwaitExecuted()
		for i := range 3 {
			if all := c.State(i).(*buyer).all(); len(all) != 2 || all[1].Effect != "call 5, 3; call 5, 4" {
				t.Errorf("replica %d has unexpected entries %v", i, all)
			}
		}
		s.check(t, c.State(0).(*buyer).all())
	})
}

// A handler calls an unreplicated gRPC server. Only the primary makes the call, and all replicas
// receive its result.
func TestOnlyPrimaryCallsExternalServer(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		var c *understudytest.Cluster
		net := simnet.New()
		s := &shop{receipts: map[string][]string{}}
		lis, err := net.Listen("shop")
		if err != nil {
			t.Fatal(err)
		}
		server := grpc.NewServer()
		server.RegisterService(&counterDesc, s)
		go func() { _ = server.Serve(lis) }()
		defer server.Stop()
		c = newReflected(t, 3, func(r grpc.ServiceRegistrar) replica.Snapshotter {
			conn, err := grpc.NewClient("passthrough:///"+lis.Addr().String(), append(
				interceptor.ExternalDialOptions(), grpc.WithTransportCredentials(insecure.NewCredentials()),
				grpc.WithContextDialer(net.Dialer("buyer")),
			)...)
			if err != nil {
				t.Fatal(err)
			}
			t.Cleanup(func() { _ = conn.Close() })
			p := &forwarder{ledger: &ledger{}, other: conn}
			r.RegisterService(&counterDesc, p)
			return p
		}, understudytest.Logger(verbose))
		conn := c.Dial("client")
		for i := range 10 {
			if i == 5 {
				c.Kill(c.Primary())
			}
			if _, err := add(t.Context(), conn, fmt.Sprint("call", i)); err != nil {
				t.Fatal(err)
			}
		}
		c.AwaitExecuted()
		if len(s.receipts) != 10 {
			t.Errorf("the shop saw %d idempotency keys, want 10: %v", len(s.receipts), s.receipts)
		}
		one := c.State(1).(*forwarder).all()
		other := c.State(2).(*forwarder).all()
		if !slices.Equal(one, other) || len(one) != 10 || one[9].Effect != "10" {
			t.Errorf("wrong or unequal ledgers: %v and %v", one, other)
		}
	})
}

// add serves a purchase over gRPC, taking the idempotency key from the metadata.
func (s *shop) add(ctx context.Context, name string) (int64, error) {
	s.buy(strings.Join(metadata.ValueFromIncomingContext(ctx, "understudy-call-id"), ""), name)
	return int64(s.sold), nil
}

func (s *shop) get(context.Context) int64 { return 0 }

// Handovers during side effects must not force the old primary to rejoin, which would leave a group
// of two with a single copy.
func TestHandoverWaitsForSideEffects(t *testing.T) {
	forEachLevel(t, 2, func(t *testing.T, level understudy.Level, k int) {
		s := &shop{receipts: map[string][]string{}}
		c := understudytest.New(t, 2, func(r grpc.ServiceRegistrar) replica.Snapshotter {
			b := &buyer{&ledger{}, s}
			r.RegisterService(&counterDesc, b)
			return b
		}, understudytest.Level(level), understudytest.Logger(verbose))
		l := startLoad(t, c, 2, time.Duration(200+k*93)*time.Microsecond)
		time.Sleep(5 * time.Millisecond)
		before := c.View().InSync
		for i := range 10 {
			if err := c.Replica(c.Primary()).Handover(t.Context(), ""); err != nil {
				t.Errorf("handover %d failed: %v", i, err)
			}
			if after := c.View().InSync; fmt.Sprint(after) != fmt.Sprint(before) {
				t.Fatalf("handover %d: in-sync set changed from %v to %v", i, before, after)
			}
			time.Sleep(5 * time.Millisecond)
		}
		l.finish()
		c.AwaitExecuted()
		l.check(allExcept(2))
		s.check(t, c.State(0).(*buyer).all())
	})
}
