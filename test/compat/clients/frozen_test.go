//go:build unix

package clients

import (
	"context"
	"crypto/rand"
	"errors"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/metadata"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/types/known/wrapperspb"

	"github.com/understudy-rpc/understudy/internal/testutil/process"
)

// A proxy answers the client's keepalive pings, so only the proxy can notice a frozen replica.
func TestProxiesEndOnlyTheStreamsOfAFrozenReplica(t *testing.T) {
	if *logDir == "" {
		t.Skip("needs other programs: run make suite NAME=clients")
	}
	t.Run("nginx/backup", func(t *testing.T) { freezeBehindProxy(t, "nginx", 1, 25*time.Second) })
	t.Run("haproxy/backup", func(t *testing.T) { freezeBehindProxy(t, "haproxy", 1, 2*time.Second) })
	// The checks of the other replicas must outlast the failover.
	t.Run("haproxy/primary", func(t *testing.T) { freezeBehindProxy(t, "haproxy", 0, 2*time.Second) })
}

// freezeBehindProxy freezes the replica at an offset from the primary.
func freezeBehindProxy(t *testing.T, proxy string, offset int, limit time.Duration) {
	const streamsPerReplica = 2

	check := func(err error) {
		t.Helper()
		if err != nil {
			t.Fatal(err)
		}
	}
	g := startGroup(t)
	primary, _, err := g.awaitReady(t.Context(), query{})
	check(err)
	addr, err := g.startProxy(proxy)
	check(err)
	conn, err := dial(addr)
	check(err)
	defer conn.Close()

	// Round robin gives each replica the same number of streams.
	type result struct {
		stream grpc.ClientStream
		err    error
	}
	ctx, cancel := context.WithTimeout(t.Context(), stepTimeout)
	defer cancel()
	results := make(chan result, streamsPerReplica*groupSize)
	running := map[grpc.ClientStream]bool{}
	for range cap(results) {
		stream, err := conn.NewStream(metadata.AppendToOutgoingContext(ctx, "idempotency-key", rand.Text()),
			&grpc.StreamDesc{ClientStreams: true, ServerStreams: true}, "/clients.Ledger/AddEach")
		check(err)
		check(stream.SendMsg(wrapperspb.String("before")))
		check(stream.RecvMsg(new(wrapperspb.StringValue)))

		running[stream] = true
		go func() { results <- result{stream, stream.RecvMsg(new(wrapperspb.StringValue))} }()
	}

	start := time.Now()
	check(g.replicas[(primary+offset)%groupSize].Stop())
	for range streamsPerReplica {
		delete(running, (<-results).stream)
	}
	check(ctx.Err())
	wantWithin(t, "ending the frozen replica's streams", time.Since(start), limit)

	// The other streams have been quiet for just as long.
	for stream := range running {
		check(stream.SendMsg(wrapperspb.String("after")))
		check((<-results).err)
	}
}

// A replica that is marked as down loses its calls, whose retries would add to the overload.
func TestHAProxyMarksNoReplicaAsDownAtThreeTimesTheCapacity(t *testing.T) {
	const (
		calls    = 1000
		downLine = " is DOWN"
	)
	if *logDir == "" {
		t.Skip("needs other programs: run make suite NAME=clients")
	}
	check := func(err error) {
		t.Helper()
		if err != nil {
			t.Fatal(err)
		}
	}
	ctx := t.Context()
	g := startGroup(t)
	_, _, err := g.awaitReady(ctx, query{})
	check(err)
	addr, err := g.startProxy("haproxy")
	check(err)
	conn, err := dial(addr)
	check(err)
	defer conn.Close()

	var calling sync.WaitGroup
	var rejected atomic.Int64
	call := func() {
		err := conn.Invoke(ctx, "/clients.Ledger/AddSlowly", wrapperspb.String(""), new(wrapperspb.StringValue))
		if status.Code(err) == codes.ResourceExhausted {
			rejected.Add(1)
		} else if err != nil {
			t.Error(err)
		}
	}
	call() // waits for the proxy
	start := time.Now()
	for i := range calls {
		time.Sleep(time.Until(start.Add(time.Duration(i) * slowCall / 3)))
		calling.Go(call)
	}
	calling.Wait()

	marked := strings.Count(g.proxy.Log(), downLine)
	logFigure(t, "%d of %d calls were rejected, and a replica was marked as down %d times",
		rejected.Load(), calls, marked)
	if marked > 0 || rejected.Load() == 0 {
		t.Error("want no replica marked as down, and a group that rejects some calls")
	}

	// This shows that the log would have had the line.
	check(g.replicas[0].Stop())
	check(process.Poll(ctx, stepTimeout, func() error {
		if !strings.Contains(g.proxy.Log(), downLine) {
			return errors.New("HAProxy does not log a frozen replica")
		}
		return nil
	}))
}
