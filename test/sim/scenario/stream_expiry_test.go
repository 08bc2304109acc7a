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

// startChat joins the chat room as user "a" and waits for the first message.
func startChat(t *testing.T, c *understudytest.Cluster) grpc.ClientStream {
	ctx, cancel := context.WithTimeout(t.Context(), time.Minute)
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

// disconnectClient partitions client0 from the given replicas and resets its connections to them.
func disconnectClient(c *understudytest.Cluster, replicas ...string) (reconnect func()) {
	var links []simnet.Link
	for _, r := range replicas {
		links = append(links, simnet.Link{From: "client0", To: r}, simnet.Link{From: r, To: "client0"})
	}
	for _, l := range links {
		c.Network().Partition(l)
		c.Network().Reset(l.From, l.To)
	}
	return func() {
		for _, l := range links {
			c.Network().Heal(l)
		}
	}
}

// When a client is disconnected for too long, the group aborts its streams. The handler sees the
// caller leave, and the client receives Canceled when it reconnects.
func TestStreamIsCanceledAfterLongDisconnect(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c := newReflected(t, 3, registerRoom, understudytest.Logger(verbose))
		stream := startChat(t, c)
		reconnect := disconnectClient(c, "replica0", "replica1", "replica2")
		time.Sleep(10 * time.Second)
		reconnect()
		line, err := testservice.Receive(stream)
		if status.Code(err) != codes.Canceled ||
			!strings.Contains(err.Error(), "client canceled the call or disconnected") {
			t.Errorf("Receive() = %q, %v; want Canceled because the stream expired", line, err)
		}
		c.AwaitExecuted()
		if lines := c.State(1).(*testservice.Room).Lines(); !slices.Equal(lines, []string{"a comes", "a is gone"}) {
			t.Errorf("chat lines = %q, want a to join and leave", lines)
		}
	})
}

// A client that could reach only the failed primary gets a grace period to reach the new one.
func TestStreamSurvivesLateReconnectToNewPrimary(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c := newReflected(t, 3, registerRoom, understudytest.Logger(verbose))
		stream := startChat(t, c)
		reconnect := disconnectClient(c, "replica1", "replica2")
		time.Sleep(10 * time.Second)
		c.Kill(0)
		c.Primary()
		time.Sleep(time.Second)
		reconnect()
		if err := testservice.Send(stream, "still here"); err != nil {
			t.Fatal(err)
		}
		if line, err := testservice.Receive(stream); err != nil || line != "a: still here" {
			t.Errorf("Receive() = %q, %v; want the line that was sent", line, err)
		}
	})
}

// A stream is aborted even if the client's connection is never closed, as when its machine fails.
func TestStreamOfHalfOpenClientIsAborted(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c := newReflected(t, 3, registerRoom, understudytest.Logger(verbose))
		startChat(t, c)
		for i := range 3 {
			c.Network().HalfOpen("client0", fmt.Sprint("replica", i))
			c.Network().Partition(simnet.Link{From: "client0", To: fmt.Sprint("replica", i)})
		}
		time.Sleep(15 * time.Second)
		c.AwaitExecuted()
		if lines := c.State(1).(*testservice.Room).Lines(); !slices.Equal(lines, []string{"a comes", "a is gone"}) {
			t.Errorf("chat lines = %q, want a to join and leave", lines)
		}
	})
}

// An open stream waits while the group is below MinInSync. Rejecting it would wrongly signal that
// none of its messages were executed.
func TestStreamsWaitForEnoughReplicas(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c := newReflected(t, 3, registerRoom, understudytest.Logger(verbose),
			understudytest.ReplicaOptions(replica.WithMinInSync(2)))
		stream := startChat(t, c)
		c.Kill(1)
		c.Kill(2)
		c.AwaitInSync(1)
		if err := testservice.Send(stream, "still here"); err != nil {
			t.Fatal(err)
		}
		time.Sleep(10 * time.Second)
		c.Start(1)
		if line, err := testservice.Receive(stream); err != nil || line != "a: still here" {
			t.Errorf("Receive() = %q, %v; want the line that was sent", line, err)
		}
	})
}
