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

// shop is outside the group: each purchase has a number of its own.
type shop struct {
	mu   sync.Mutex
	sold int
	to   map[string][]string // by CallID: what was told
	bad  []string            // what handlers have found
}

func (s *shop) wrong(what string) {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.bad = append(s.bad, what)
}

func (s *shop) buy(id, name string) string {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.sold++
	told := fmt.Sprintf("%s, %d", name, s.sold)
	s.to[id] = append(s.to[id], told)
	return told
}

// buyer is a ledger whose calls buy something in a shop, twice.
type buyer struct {
	*ledger
	shop *shop
}

func (b *buyer) add(ctx context.Context, name string) (int64, error) {
	if strings.HasSuffix(name, "5") {
		return b.addAtOnce(ctx, name)
	}
	var learnt []string
	for range 2 {
		told, err := understudy.Once(ctx, func(ctx context.Context) ([]byte, error) {
			time.Sleep(100 * time.Microsecond)
			if strings.HasSuffix(name, "3") {
				return nil, status.Error(codes.NotFound, b.shop.buy(understudy.CallID(ctx), name))
			}
			return []byte(b.shop.buy(understudy.CallID(ctx), name)), nil
		})
		if err != nil {
			if status.Code(err) != codes.NotFound {
				return 0, err
			}
			told = []byte(status.Convert(err).Message())
		}
		learnt = append(learnt, string(told))
	}
	n, err := b.ledger.add(ctx, name)
	b.ledger.learns(strings.Join(learnt, "; "))
	return n, err
}

// addAtOnce buys both at the same time. The second one comes first.
func (b *buyer) addAtOnce(ctx context.Context, name string) (int64, error) {
	var learnt []string
	for i := range 2 {
		understudy.Go(ctx, func(ctx context.Context) {
			told, err := understudy.Once(ctx, func(ctx context.Context) ([]byte, error) {
				time.Sleep(time.Duration(3-i) * time.Millisecond)
				return []byte(b.shop.buy(understudy.CallID(ctx), name)), nil
			})
			if err == nil {
				learnt = append(learnt, string(told))
			}
		})
	}
	third, err := understudy.Once(ctx, func(context.Context) ([]byte, error) {
		time.Sleep(4 * time.Millisecond)
		return []byte("third"), nil
	})
	if err == nil && (string(third) != "third" || len(learnt) != 2) {
		b.shop.wrong(fmt.Sprintf("%s has learnt %q, and %v", name, third, learnt))
	}
	n, err := b.ledger.add(ctx, name)
	b.ledger.learns(strings.Join(learnt, "; "))
	return n, err
}

// check holds what the group has learnt against what was sold.
func (s *shop) check(t *testing.T, entries []entry) {
	for _, what := range s.bad {
		t.Error(what)
	}
	at := map[string]entry{}
	for _, e := range entries {
		at[e.Name] = e
	}
	learnt := 0
	for id, told := range s.to {
		name, _, _ := strings.Cut(told[0], ", ")
		e, ok := at[name]
		if !ok {
			t.Errorf("%s was sold %v, and is in no replica's state", id, told)
			continue
		}
		if !strings.Contains(id, fmt.Sprintf("-%d-", e.OrderNum)) {
			t.Errorf("%s was sold what %q has bought, at %d", id, name, e.OrderNum)
		}
		knows := func(one string) bool { return slices.Contains(strings.Split(e.Learnt, "; "), one) }
		if slices.ContainsFunc(told, knows) {
			learnt++
		}
	}
	if learnt != 2*len(entries) {
		t.Errorf("%d calls have bought twice, and learnt of %d purchases", len(entries), learnt)
	}
}

// TestOnceIsTheSameOnEveryReplica: the primary dies at some message, while its turns learn
// something outside. Every replica has learnt the same, nothing was done for a call that is lost,
// and what was done twice had the same CallID.
func TestOnceIsTheSameOnEveryReplica(t *testing.T) {
	alternatives(t, 24, func(t *testing.T, level understudy.Level, k int) {
		s := &shop{to: map[string][]string{}}
		c := understudytest.New(t, 3, func(r grpc.ServiceRegistrar) replica.Snapshotter {
			b := &buyer{&ledger{}, s}
			r.RegisterService(&counterDesc, b)
			return b
		}, understudytest.Level(level), understudytest.Logger(verbose), passive(k))
		l := startLoad(t, c, 2, 200*time.Microsecond)
		time.Sleep(5 * time.Millisecond)
		messages(c, func(l simnet.Link) bool { return l.From == "replica0" || l.To == "replica0" }, 1+3*k,
			func() { c.Crash(0) })
		time.Sleep(10 * time.Millisecond)
		c.Bury(0)
		time.Sleep(20 * time.Millisecond)
		l.finish()
		c.AwaitInSync(2)
		c.AwaitExecuted()
		l.check(others(3, 0))
		s.check(t, c.State(1).(*buyer).all())
	})
}

// TestHandlersCallSeveralAtOnce: what a handler begins with understudy.Go is done at the same time,
// and it goes on in the same order on every replica.
func TestHandlersCallSeveralAtOnce(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		s := &shop{to: map[string][]string{}}
		c := understudytest.New(t, 3, func(r grpc.ServiceRegistrar) replica.Snapshotter {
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
		if took := time.Since(began); took > 7*time.Millisecond { // the three take 3, 2 and 4 ms
			t.Errorf("took %v", took)
		}
		c.AwaitExecuted()
		for i := range 3 {
			if all := c.State(i).(*buyer).all(); len(all) != 2 || all[1].Learnt != "call 5, 3; call 5, 4" {
				t.Errorf("replica %d has %v", i, all)
			}
		}
		s.check(t, c.State(0).(*buyer).all())
	})
}

// TestOrdinaryServerIsCalledForAll: a handler calls a server that isn't replicated, over a stock
// connection. The primary makes the call, and all replicas know what came back.
func TestOrdinaryServerIsCalledForAll(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		var c *understudytest.Cluster
		net, s := simnet.New(), &shop{to: map[string][]string{}}
		lis, err := net.Listen("shop")
		if err != nil {
			t.Fatal(err)
		}
		server := grpc.NewServer()
		server.RegisterService(&counterDesc, s)
		go func() { _ = server.Serve(lis) }()
		defer server.Stop()
		c = understudytest.New(t, 3, func(r grpc.ServiceRegistrar) replica.Snapshotter {
			conn, err := grpc.NewClient("passthrough:///"+lis.Addr().String(), append(
				interceptor.OutsideDialOptions(), grpc.WithTransportCredentials(insecure.NewCredentials()),
				grpc.WithContextDialer(net.Dialer("buyer")),
			)...)
			if err != nil {
				t.Fatal(err)
			}
			t.Cleanup(func() { _ = conn.Close() })
			p := &poster{ledger: &ledger{}, other: conn}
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
		if len(s.to) != 10 {
			t.Errorf("the shop was called %d times: %v", len(s.to), s.to)
		}
		one, other := c.State(1).(*poster).all(), c.State(2).(*poster).all()
		if !slices.Equal(one, other) || len(one) != 10 || one[9].Learnt != "10" {
			t.Errorf("the replicas have %v, and %v", one, other)
		}
	})
}

// add serves the shop's customers, who say which call it is.
func (s *shop) add(ctx context.Context, name string) (int64, error) {
	s.buy(strings.Join(metadata.ValueFromIncomingContext(ctx, "understudy-call-id"), ""), name)
	return int64(s.sold), nil
}

func (s *shop) get(context.Context) int64 { return 0 }

// TestHandoversWaitForTurnsThatLearn: a primary hands over again and again, while its turns learn
// something outside. Each stays in-sync in the life that it has: so a group of two has two.
func TestHandoversWaitForTurnsThatLearn(t *testing.T) {
	alternatives(t, 2, func(t *testing.T, level understudy.Level, k int) {
		s := &shop{to: map[string][]string{}}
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
				t.Errorf("%d: %v", i, err)
			}
			if after := c.View().InSync; fmt.Sprint(after) != fmt.Sprint(before) {
				t.Fatalf("%d: in-sync were %v, and are %v", i, before, after)
			}
			time.Sleep(5 * time.Millisecond)
		}
		l.finish()
		c.AwaitExecuted()
		l.check(others(2))
		s.check(t, c.State(0).(*buyer).all())
	})
}
