package losses

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/protobuf/types/known/wrapperspb"

	"github.com/understudy-rpc/understudy"
	"github.com/understudy-rpc/understudy/internal/testutil/testservice"
	"github.com/understudy-rpc/understudy/understudytest"
)

// A canary adds a task and a topic, and uses them in the entries that are lost. The release that
// recovers the group has neither.

var (
	refund  = understudy.NewTask[*text, *empty]("refund", time.Hour)
	notices = understudy.NewTopic[*wrapperspb.UInt64Value]("notices", "value", 10)

	canaryDesc = testservice.Describe("losses.Canary",
		testservice.Unary("Refund", (*canary).startRefund).Key("value"),
		testservice.Unary("Notify", (*canary).notify).Key("value"))
)

// refundKey is the key of the canary's calls, and the kind of its payment.
const refundKey = "refund"

// A canary is a deployment whose shop can switch between the original release and one with more.
type canary struct {
	*deployment
	isNew atomic.Bool // the processes that start now have the new release
	calls int         // the number of clients that call has dialed

	numbersMu sync.Mutex
	numbers   []uint64 // of every event that a handler has appended, also in lost entries
}

// newCanary restarts the replicas of d's shop with a release that follows isNew.
func newCanary(d *deployment) *canary {
	c := &canary{deployment: d}
	c.restartWith(false, c.replicas()...)
	return c
}

// promoteNew gives replicas the new release, and makes the first of them the primary. A replica
// that starts later has the original release.
func (c *canary) promoteNew(replicas ...int) {
	c.restartWith(true, replicas...)
	c.isNew.Store(false)
	c.handOver(replicas[0])
}

func (c *canary) handOver(to int) {
	if primary := c.shop.Primary(); primary != to {
		c.must(c.shop.Replica(primary).Handover(c.t.Context(), host(to)))
	}
}

func (c *canary) replicas() (all []int) {
	for i := range c.disks {
		all = append(all, i)
	}
	return all
}

// restartWith restarts replicas with the new or the original release, one at a time.
func (c *canary) restartWith(isNew bool, replicas ...int) {
	c.isNew.Store(isNew)
	for _, i := range replicas {
		c.shop.Stop(i)
		c.disks[i].Crash()
		c.shop.StartRelease(i, understudytest.Calling(c.buildRelease))
		c.shop.Primary()
		c.shop.AwaitInSync(len(c.disks))
	}
}

func (c *canary) buildRelease(p *understudytest.Process) understudytest.Release {
	r := c.build(original, p)
	if !c.isNew.Load() {
		return r
	}

	registerOriginal := r.Register
	r.Register = func(registrar grpc.ServiceRegistrar) {
		registerOriginal(registrar)
		registrar.RegisterService(&canaryDesc, c)
	}
	r.Tables = append(r.Tables, notices, refund.Handle(c.askBank, c.payRefund))
	return r
}

func (c *canary) call(method string) {
	c.t.Helper()
	c.calls++
	conn := c.shop.Dial(fmt.Sprint("caller", c.calls))
	defer conn.Close()
	c.must(conn.Invoke(c.t.Context(), "/losses.Canary/"+method, wrapperspb.String(refundKey), new(empty)))
}

func (*canary) startRefund(ctx context.Context, key *text) (*empty, error) {
	refund.Start(ctx, understudy.Key(key.Value), key)
	return new(empty), nil
}

// askBank fails until the world resumes. Like hastenedTask, the task then runs long before it is
// due, so a recovery must know that its timer is that of a task.
func (c *canary) askBank(context.Context, string, *text) (*empty, error) {
	select {
	case <-c.resumed:
		return new(empty), nil
	default:
		return nil, errors.New("the bank is down")
	}
}

// payRefund pays under a random key, and appends an event.
func (c *canary) payRefund(ctx context.Context, key understudy.Path, kind *text, _ *empty) error {
	payment.Start(ctx, understudy.Key(key, understudy.Rand(ctx).Uint64()), kind)
	_, err := c.notify(ctx, kind)
	return err
}

func (c *canary) notify(ctx context.Context, key *text) (*empty, error) {
	notices.Append(ctx, understudy.Key(key.Value), new(wrapperspb.UInt64Value))

	c.numbersMu.Lock()
	defer c.numbersMu.Unlock()
	c.numbers = append(c.numbers, notices.Last(ctx, understudy.Key(key.Value)))
	return new(empty), nil
}

// wantNewNumbers checks that at least n events were appended, each with a higher number.
func (c *canary) wantNewNumbers(n int) {
	c.t.Helper()
	c.numbersMu.Lock()
	defer c.numbersMu.Unlock()
	distinct := slices.Compact(slices.Sorted(slices.Values(c.numbers)))
	if len(c.numbers) < n || !slices.Equal(c.numbers, distinct) {
		c.t.Errorf("the events have the numbers %v, want %d or more in ascending order", c.numbers, n)
	}
}

// successorsOf has the replicas that write the lost entries of a way, unless that is replica 0.
var successorsOf = map[string][]int{
	"reattach without the successor":            {1},
	"reattach without the successor, in memory": {1},
	"reattach at a cut-off backup":              {2},
	"reattach, restart and force":               {1, 2},
}

// deploysReleases reports whether a way needs releases of its own, and so can have no canary.
func (w way) deploysReleases() bool {
	return w.backupVersion != original || strings.HasPrefix(w.name, "promote") ||
		w.name == "accept a replay" || w.name == "skip a call"
}

func TestCarriedTaskPaysOnceAndCarriedTopicReusesNoNumber(t *testing.T) {
	t.Parallel()
	for _, w := range slices.DeleteFunc(slices.Clone(ways), way.deploysReleases) {
		t.Run(w.name, func(t *testing.T) {
			t.Parallel()
			synctest.Test(t, func(t *testing.T) { loseCanary(newCanary(deploy(t, w, w.restoresAll, true))) })
		})
	}
}

func loseCanary(c *canary) {
	canaries := successorsOf[c.way.name]
	if canaries == nil {
		canaries = []int{0}
	}
	c.promoteNew(canaries...)
	c.call("Refund")
	c.handOver(0)

	c.beginWork()
	c.way.lose(c.deployment)
	c.adopt()
	if paid := c.paid(refundKey); !c.way.isExact && paid != 1 {
		c.t.Fatalf("the lost entries have made %d payments, want 1", paid)
	}

	c.restartWith(true, c.replicas()...)
	c.adopt()
	time.Sleep(15 * time.Second)
	c.call("Notify")

	if paid := c.paid(refundKey); paid != 1 {
		c.t.Errorf("the refund was paid %d times, want once", paid)
	}
	c.wantNewNumbers(2)
}

// No entry that the group keeps shows that it has ever had a topic.
func TestLostCanaryLeavesNoNumberToReuse(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		d := deploy(t, way{}, false, true)
		d.client = d.dial(d.shop)
		c := newCanary(d)
		old := d.disks[2].Copy()
		c.promoteNew(0)
		c.call("Notify")

		d.crash(0, 1, 2)
		d.disks[2] = old
		d.force()
		d.startEmpty(0, 1)

		c.restartWith(true, c.replicas()...)
		c.call("Notify")
		c.wantNewNumbers(2)
	})
}
