//go:build unix

package clients

import (
	"context"
	"crypto/rand"
	"testing"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/metadata"
	"google.golang.org/protobuf/types/known/wrapperspb"
)

// A proxy answers the client's keepalive pings, so only the proxy can notice a frozen replica.
func TestProxiesEndOnlyTheStreamsOfAFrozenReplica(t *testing.T) {
	if *logDir == "" {
		t.Skip("needs other programs: run make suite NAME=clients")
	}
	for _, proxy := range []string{"nginx", "haproxy"} {
		t.Run(proxy, func(t *testing.T) { freezeBehindProxy(t, proxy) })
	}
}

func freezeBehindProxy(t *testing.T, proxy string) {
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
	check(g.replicas[(primary+1)%groupSize].Stop())
	for range streamsPerReplica {
		delete(running, (<-results).stream)
	}
	check(ctx.Err())
	t.Logf("the frozen replica's streams ended after %v", time.Since(start))

	// The other streams have been quiet for just as long.
	for stream := range running {
		check(stream.SendMsg(wrapperspb.String("after")))
		check((<-results).err)
	}
}
