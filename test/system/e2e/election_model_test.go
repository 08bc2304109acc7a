package e2e

import (
	"context"
	"errors"
	"fmt"
	"math/rand/v2"
	"slices"
	"strings"
	"testing"

	"github.com/understudy-rpc/understudy/election"
	"github.com/understudy-rpc/understudy/election/memory"
	"github.com/understudy-rpc/understudy/internal/testutil/electiontest"
)

// Tests in virtual time rely on the in-memory store, so it must return the same results as etcd for
// a random sequence of operations.
func TestElectionMemoryMatchesEtcd(t *testing.T) {
	t.Parallel()
	const steps = 300
	addr := embeddedEtcd(t)
	for seed := range uint64(4) {
		t.Run(fmt.Sprint(seed), func(t *testing.T) {
			ctx := electionContext(t)
			group := fmt.Sprintf("model-%d", seed)
			store := memory.NewStore()
			backends := []*backend{
				{name: "etcd", client: newEtcdElection(t, addr, group, electionTTL)},
				{name: "memory", client: store.Client(group)},
			}
			rng := rand.New(rand.NewPCG(seed, 1))
			for step := range steps {
				op := drawOp(rng)
				for _, s := range backends {
					s.do(t, ctx, op)
				}
				real := backends[0].results[step]
				model := backends[1].results[step]
				if real != model {
					t.Fatalf("step %d, %v:\netcd   %s\nmemory %s\nbefore:\n%s", step, op, real, model,
						strings.Join(backends[0].results[max(0, step-20):step], "\n"))
				}
			}
			kinds := map[string]int{}
			for _, a := range backends[0].results {
				kind, _, _ := strings.Cut(a, ";")
				kinds[kind]++
			}
			t.Log(kinds)
			for _, s := range backends {
				s.end(ctx)
			}
		})
	}
}

// An op is one step. It refers to registrations and epochs by index, so that it applies to both
// backends.
type op struct {
	kind      string
	member    election.Member
	displaces election.Member
	slot      int  // index of a registration
	ofSlot    bool // use the member of the registration at index slot instead of the member field
	epoch     int  // how many epochs ago
}

func drawOp(rng *rand.Rand) op {
	draw := func() election.Member {
		return election.Member{Name: string(rune('a' + rng.IntN(3))), Incarnation: 1 + rng.Uint64N(5)/4}
	}
	kinds := []string{"register", "register", "close", "create", "elect", "elect", "elect", "add", "add", "add",
		"remove", "hold", "resume"}
	o := op{kind: kinds[rng.IntN(len(kinds))], member: draw(), slot: rng.IntN(4), ofSlot: rng.IntN(2) == 0}
	if rng.IntN(2) == 0 {
		o.displaces = draw()
	}
	if rng.IntN(4) == 0 {
		o.epoch = 1 + rng.IntN(2)
	}
	return o
}

// A backend is one of the implementations under comparison.
type backend struct {
	name    string
	client  electiontest.Client
	slots   [4]election.Registration
	epochs  []uint64
	resumes []func()
	holding bool
	results []string
}

// do applies o and records the result and the group's state, with epochs numbered consecutively.
func (b *backend) do(t *testing.T, ctx context.Context, o op) {
	t.Helper()
	answer := b.apply(t, ctx, o)
	state, err := b.client.Read(ctx)
	if err != nil {
		t.Fatalf("%s: Read = %v", b.name, err)
	}
	if state.Epoch != 0 && !slices.Contains(b.epochs, state.Epoch) {
		b.epochs = append(b.epochs, state.Epoch) // a transaction delayed by HoldNext has committed
	}
	if len(b.epochs) > 0 && state.Epoch != slices.Max(b.epochs) {
		t.Errorf("%s: epoch = %d, want the highest of %v", b.name, state.Epoch, b.epochs)
	}
	var lost []string
	for i, r := range b.slots {
		if r != nil && r.Err() != nil {
			lost = append(lost, fmt.Sprint(i))
		}
	}
	b.results = append(b.results,
		fmt.Sprintf("%s %s; group %x, primary %v in epoch %d, in sync %v, alive %v, lost %v", o.kind, answer,
			state.Group.ID, state.Primary, len(b.epochs), state.InSync, state.Replicas, lost))
}

func (b *backend) apply(t *testing.T, ctx context.Context, o op) string {
	var epoch uint64
	if i := len(b.epochs) - 1 - o.epoch; i >= 0 {
		epoch = b.epochs[i]
	}
	self := b.slots[o.slot]
	switch o.kind {
	case "register":
		if b.holding { // the result would depend on when the lease expires
			return "skipped"
		}
		r, err := b.client.Register(ctx, election.Replica{Member: o.member, Addr: "h:1"}, o.displaces)
		if err == nil {
			if self != nil {
				_ = self.Close(ctx)
			}
			b.slots[o.slot] = r
			b.settle(t, ctx, r)
		}
		return classify(err)
	case "close":
		if self == nil {
			return "empty slot"
		}
		err := self.Close(ctx)
		b.slots[o.slot] = nil
		return classify(err)
	case "create", "elect":
		var err error
		var began uint64
		if self == nil {
			return "empty slot"
		} else if o.kind == "create" {
			began, err = b.client.Create(ctx, election.Group{ID: 1 + o.member.Incarnation}, self)
		} else {
			began, err = b.client.Elect(ctx, self, epoch, false)
		}
		b.noteHeld(err)
		if err == nil {
			b.epochs = append(b.epochs, began)
		}
		return classify(err)
	case "add", "remove":
		var err error
		if o.kind == "add" {
			member := o.member
			if o.ofSlot && self != nil {
				member = self.Replica().Member
			}
			err = b.client.AddInSync(ctx, epoch, member)
		} else {
			err = b.client.RemoveInSync(ctx, epoch, o.member)
		}
		b.noteHeld(err)
		return classify(err)
	case "hold":
		if b.holding || len(b.epochs) == 0 {
			return "skipped"
		}
		b.holding = true
		b.resumes = append(b.resumes, b.client.HoldNext())
		return "ok"
	default:
		for _, resume := range b.resumes {
			resume()
		}
		b.resumes = nil
		b.holding = false
		return "ok"
	}
}

// noteHeld clears b.holding if err is an unknown outcome, which shows that the delay requested with
// HoldNext has been applied to a transaction.
func (b *backend) noteHeld(err error) {
	if election.IsUnknown(err) {
		b.holding = false
	}
}

// settle waits until the registrations displaced by r are lost, which is asynchronous with etcd.
func (b *backend) settle(t *testing.T, ctx context.Context, r election.Registration) {
	for _, other := range b.slots {
		if other == nil || other == r || other.Replica().Name != r.Replica().Name {
			continue
		}
		select {
		case <-other.Lost():
		case <-ctx.Done():
			t.Fatalf("%s: %v did not detect that it lost the name to %v", b.name, other.Replica(), r.Replica())
		}
	}
}

func (b *backend) end(ctx context.Context) {
	for _, r := range b.slots {
		if r != nil {
			_ = r.Close(ctx)
		}
	}
}

func classify(err error) string {
	var taken *election.NameTakenError
	switch {
	case err == nil:
		return "ok"
	case election.IsUnknown(err):
		return "unknown"
	case errors.As(err, &taken):
		return "taken by " + taken.Holder.String()
	default:
		return err.Error()
	}
}
