package replica_test

import (
	"context"
	"fmt"
	"os"
	"sync"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/grpc-ecosystem/go-grpc-middleware/v2/testing/testpb"
	"google.golang.org/grpc"
	"google.golang.org/grpc/stats"

	"github.com/understudy-rpc/understudy"
	"github.com/understudy-rpc/understudy/internal/wire"
	"github.com/understudy-rpc/understudy/replica"
	"github.com/understudy-rpc/understudy/understudytest"
)

// entryCounter is a stats.Handler that counts a client's stream messages and their order entries.
type entryCounter struct {
	payloads
	messages, entries atomic.Int64
}

func (c *entryCounter) HandleRPC(_ context.Context, s stats.RPCStats) {
	in, ok := s.(*stats.InPayload)
	if !ok {
		return
	}
	if raw, ok := in.Payload.(*wire.Raw); ok && raw.Header != nil {
		c.messages.Add(1)
		for _, run := range raw.Header.SourceOrderInfo {
			c.entries.Add(int64(run.Count))
		}
	}
}

// echoStreams is a client with many streams to a group that echoes their messages.
type echoStreams struct {
	entryCounter
	cluster *understudytest.Cluster
	streams []clientEnd
}

func openEchoStreams(t *testing.T, level understudy.Level, n int) *echoStreams {
	t.Helper()
	e := new(echoStreams)
	e.cluster = understudytest.New(t, 3, func(r grpc.ServiceRegistrar) replica.Snapshotter {
		testpb.RegisterTestServiceServer(r, bidiCase{handler: echoRequests})
		return nil
	}, understudytest.Stateless(), understudytest.Level(level), understudytest.ReplicaOptions(
		replica.WithOrdered(testpb.TestService_PingStream_FullMethodName, testpb.TestService_PingList_FullMethodName,
			testpb.TestService_PingClientStream_FullMethodName)))
	stub := testpb.NewTestServiceClient(e.cluster.Dial("client", grpc.WithStatsHandler(e)))
	ctx, cancel := context.WithTimeout(t.Context(), 20*time.Second)
	t.Cleanup(cancel)
	for range n {
		stream, err := stub.PingStream(ctx)
		if err != nil {
			t.Fatal(err)
		}
		e.streams = append(e.streams, stream)
	}
	e.exchange(t, 1)
	e.messages.Store(0)
	e.entries.Store(0)
	return e
}

// exchange makes all streams send the given number of messages concurrently, and checks the echoes.
func (e *echoStreams) exchange(t *testing.T, messages int) {
	var wg sync.WaitGroup
	for _, stream := range e.streams {
		wg.Go(func() {
			for i := range messages {
				value := fmt.Sprint(i)
				if err := stream.Send(&testpb.PingStreamRequest{Value: value}); err != nil {
					t.Error(err)
					return
				}
				if echo, err := stream.Recv(); err != nil || echo.Value != value {
					t.Errorf("Recv = %v, %v; want %s", echo, err, value)
					return
				}
			}
		})
	}
	wg.Wait()
}

var streamLevels = []understudy.Level{understudy.Reflected, understudy.Stable}

func TestConcurrentStreamsDoNotRepeatEachOthersEntries(t *testing.T) {
	t.Parallel()
	const streams, messages = 64, 5
	for _, level := range streamLevels {
		synctest.Test(t, func(t *testing.T) {
			e := openEchoStreams(t, level, streams)
			e.exchange(t, messages)
			if n, entries := e.messages.Load(), e.entries.Load(); n < streams*messages || entries > n {
				t.Errorf("%v: %d messages carried %d entries, want at most one each", level, n, entries)
			}
		})
	}
}

// An output may have arrived, while its entries are lost with the session stream.
func TestConcurrentStreamsResumeAfterAFailover(t *testing.T) {
	t.Parallel()
	for _, level := range streamLevels {
		synctest.Test(t, func(t *testing.T) {
			e := openEchoStreams(t, level, 16)
			primary := e.cluster.Primary()
			var exchanging sync.WaitGroup
			exchanging.Go(func() { e.exchange(t, 20) })
			for e.messages.Load() < 100 && !t.Failed() {
				time.Sleep(100 * time.Microsecond) // fake time
			}
			e.cluster.Kill(primary)
			exchanging.Wait()
		})
	}
}

// Up to eight streams repeat each other's entries. A ninth moves them to the session stream. Each
// primary counts the streams anew, and must not count the RPCs of a broken connection.
func TestStreamsAtTheHeaderLimitResume(t *testing.T) {
	t.Parallel()
	faults := map[string]func(*understudytest.Cluster){
		"failover":  func(c *understudytest.Cluster) { c.Kill(c.Primary()) },
		"reconnect": func(c *understudytest.Cluster) { c.Network().Reset("client", c.View().Primary.Name) },
	}
	for name, inject := range faults {
		for _, level := range streamLevels {
			// A crowded primary sends an output only once it is stable, and then without entries.
			sendsNoEntries := level == understudy.Stable && os.Getenv("UNDERSTUDY_LOAD") == "crowded"
			for _, streams := range []int{8, 9} {
				repeats := streams == 8 && !sendsNoEntries
				t.Run(fmt.Sprintf("%s/%v/%d", name, level, streams), func(t *testing.T) {
					synctest.Test(t, func(t *testing.T) {
						e := openEchoStreams(t, level, streams)
						e.wantRepeatedEntries(t, repeats)
						var exchanging sync.WaitGroup
						exchanging.Go(func() { e.exchange(t, 20) })
						for e.messages.Load() < 50 && !t.Failed() {
							time.Sleep(100 * time.Microsecond) // fake time
						}
						inject(e.cluster)
						exchanging.Wait()
						e.wantRepeatedEntries(t, repeats)
					})
				})
			}
		}
	}
}

// wantRepeatedEntries exchanges messages, and checks whether they carry more than one order entry
// on average. It then clears the counts.
func (e *echoStreams) wantRepeatedEntries(t *testing.T, want bool) {
	t.Helper()
	e.messages.Store(0)
	e.entries.Store(0)
	e.exchange(t, 10)
	messages := e.messages.Swap(0)
	entries := e.entries.Swap(0)
	if got := entries > messages; got != want {
		t.Errorf("%d messages carried %d entries; repeated = %v, want %v", messages, entries, got, want)
	}
}
