package scenario

import (
	"context"
	"fmt"
	"slices"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/understudy-rpc/understudy/internal/testutil/testservice"
	"github.com/understudy-rpc/understudy/replica"
	"github.com/understudy-rpc/understudy/understudytest"
	"github.com/understudy-rpc/understudy/understudytest/simnet"
)

// talksAlone begins a chat, and returns when it has heard its own name.
func talksAlone(t *testing.T, c *understudytest.Cluster) grpc.ClientStream {
	ctx, cancel := context.WithTimeout(t.Context(), time.Minute) // fake
	t.Cleanup(cancel)
	stream, err := openStream(ctx, c.Dial("client0"), "Talk")
	if err == nil {
		err = testservice.Send(stream, "a")
	}
	if err == nil {
		_, err = testservice.Receive(stream)
	}
	if err != nil {
		t.Fatal(err)
	}
	return stream
}

// cutClient parts client0 from some replicas, which notice.
func cutClient(c *understudytest.Cluster, replicas ...string) (mend func()) {
	var links []simnet.Link
	for _, r := range replicas {
		links = append(links, simnet.Link{From: "client0", To: r}, simnet.Link{From: r, To: "client0"})
	}
	for _, l := range links {
		c.Network().Cut(l)
		c.Network().Reset(l.From, l.To)
	}
	return func() {
		for _, l := range links {
			c.Network().Mend(l)
		}
	}
}

// A caller that was away for too long hears how its call has ended: its handler was told that it
// has gone (S10).
func TestCallerComesBackTooLate(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c := understudytest.New(t, 3, registerRoom, understudytest.Logger(verbose))
		stream := talksAlone(t, c)
		mend := cutClient(c, "replica0", "replica1", "replica2")
		time.Sleep(10 * time.Second)
		mend()
		line, err := testservice.Receive(stream)
		if status.Code(err) != codes.Canceled || !strings.Contains(err.Error(), "the caller has gone") {
			t.Errorf("it hears %q, %v", line, err)
		}
		c.AwaitExecuted()
		if lines := c.State(1).(*testservice.Room).Lines(); !slices.Equal(lines, []string{"a comes", "a is gone"}) {
			t.Errorf("said was %q", lines)
		}
	})
}

// Who could reach nobody but a primary that dies has time to reach the next one.
func TestCallerReachesTheNextPrimaryInTime(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c := understudytest.New(t, 3, registerRoom, understudytest.Logger(verbose))
		stream := talksAlone(t, c)
		mend := cutClient(c, "replica1", "replica2")
		time.Sleep(10 * time.Second)
		c.Kill(0)
		c.Primary()
		time.Sleep(time.Second)
		mend()
		if err := testservice.Send(stream, "still here"); err != nil {
			t.Fatal(err)
		}
		if line, err := testservice.Receive(stream); err != nil || line != "a: still here" {
			t.Errorf("it hears %q, %v", line, err)
		}
	})
}

// A caller has gone, too, whose connection says nothing any more, and is never closed: a machine
// that was lost.
func TestOthersHearWhoseMachineIsLost(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c := understudytest.New(t, 3, registerRoom, understudytest.Logger(verbose))
		talksAlone(t, c)
		for i := range 3 {
			c.Network().Strand("client0", fmt.Sprint("replica", i))
			c.Network().Cut(simnet.Link{From: "client0", To: fmt.Sprint("replica", i)})
		}
		time.Sleep(15 * time.Second)
		c.AwaitExecuted()
		if lines := c.State(1).(*testservice.Room).Lines(); !slices.Equal(lines, []string{"a comes", "a is gone"}) {
			t.Errorf("said was %q", lines)
		}
	})
}

// A streaming call that has begun isn't refused when the group has too few replicas: its caller
// would take it for one that was never executed. It goes on when there are enough.
func TestStreamsWaitForEnoughReplicas(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c := understudytest.New(t, 3, registerRoom, understudytest.Logger(verbose),
			understudytest.ReplicaOptions(replica.MinInSync(2)))
		stream := talksAlone(t, c)
		c.Kill(1)
		c.Kill(2)
		c.AwaitInSync(1)
		if err := testservice.Send(stream, "still here"); err != nil {
			t.Fatal(err)
		}
		time.Sleep(10 * time.Second)
		c.Start(1)
		if line, err := testservice.Receive(stream); err != nil || line != "a: still here" {
			t.Errorf("it hears %q, %v", line, err)
		}
	})
}
