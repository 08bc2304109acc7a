package replica_test

import (
	"context"
	"log/slog"
	"runtime"
	"sync"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/metadata"
	"google.golang.org/protobuf/types/known/wrapperspb"

	"github.com/understudy-rpc/understudy/election"
	"github.com/understudy-rpc/understudy/internal/testutil/fakeload"
	"github.com/understudy-rpc/understudy/internal/testutil/testservice"
	"github.com/understudy-rpc/understudy/internal/wire"
	pb "github.com/understudy-rpc/understudy/proto/understudy/v1"
	"github.com/understudy-rpc/understudy/replica"
	"github.com/understudy-rpc/understudy/understudytest"
)

// readCounter counts the reads of a group's record.
type readCounter struct {
	election.Election
	reads *atomic.Int64
}

func (c readCounter) Read(ctx context.Context) (election.State, error) {
	c.reads.Add(1)
	return c.Election.Read(ctx)
}

func TestViewRequestsCannotFloodTheStore(t *testing.T) {
	for _, group := range []string{"test", "unknown"} {
		t.Run(group, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				var reads atomic.Int64
				c := newReflected(t, 1, registerRecorder, understudytest.WrapElection(
					func(_ string, e election.Election) election.Election { return readCounter{e, &reads} }))
				client := pb.NewConnectionClient(c.DialStock("stranger", []int{0}))
				view := func() (*pb.ViewResponse, error) {
					ctx, cancel := context.WithCancel(t.Context())
					defer cancel()
					stream, err := client.View(ctx)
					if err != nil {
						return nil, err
					}
					_ = stream.Send(&pb.ViewRequest{Group: group}) // Recv returns the status
					return stream.Recv()
				}
				reads.Store(0)
				start := time.Now()
				var wg sync.WaitGroup
				for range 20 {
					wg.Go(func() {
						for range 20 {
							if resp, err := view(); (err == nil) != (group == "test") || resp.GetCached() {
								t.Errorf("View returned %v, %v", resp, err)
							}
						}
					})
				}
				wg.Wait()
				if got, limit := reads.Load(), int64(12+10*time.Since(start).Seconds()); got > limit {
					t.Errorf("400 requests caused %d reads in %v, want at most %d", got, time.Since(start), limit)
				}
			})
		})
	}
}

var faultyDesc = testservice.Describe("test.Faulty", testservice.Unary("Fail",
	func(_ any, _ context.Context, how *wrapperspb.StringValue) (*wrapperspb.StringValue, error) {
		if how.GetValue() == "exit" {
			runtime.Goexit()
		}
		panic("bad request")
	}))

func TestClientsCannotFloodTheLog(t *testing.T) {
	fail := func(how string) func(context.Context, *grpc.ClientConn, *grpc.ClientConn) {
		return func(ctx context.Context, conn, _ *grpc.ClientConn) {
			_ = conn.Invoke(ctx, "/test.Faulty/Fail", wrapperspb.String(how), new(wrapperspb.StringValue))
		}
	}
	for name, attack := range map[string]func(ctx context.Context, conn, raw *grpc.ClientConn){
		"panic":  fail("panic"),
		"Goexit": fail("exit"),
		"session stream with metadata": func(ctx context.Context, _, raw *grpc.ClientConn) {
			stream, err := pb.NewConnectionClient(raw).Attach(metadata.AppendToOutgoingContext(ctx, "custom", "x"))
			if err == nil {
				hello := &pb.Hello{ClientProtocol: wire.ClientProtocol(), Nonce: []byte("the hostile one.")}
				_ = stream.Send(&pb.AttachRequest{Hello: hello})
				_, _ = stream.Recv()
			}
		},
	} {
		t.Run(name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				var records atomic.Int64
				c := newReflected(t, 1, func(s grpc.ServiceRegistrar) {
					s.RegisterService(&faultyDesc, struct{}{})
				}, understudytest.Stateless(), understudytest.Load(fakeload.Busy),
					understudytest.ReplicaOptions(replica.WithLogger(slog.New(recordCounter{&records}))))
				conn := c.Dial("stranger")
				raw := c.DialStock("stranger", []int{0})
				synctest.Wait()
				records.Store(0)
				start := time.Now()
				for range 100 {
					ctx, cancel := context.WithTimeout(t.Context(), time.Second)
					attack(ctx, conn, raw)
					cancel()
				}
				synctest.Wait()
				if got, limit := records.Load(), int64(10+time.Since(start).Seconds()); got > limit {
					t.Errorf("100 calls caused %d records in %v, want at most %d", got, time.Since(start), limit)
				}
			})
		})
	}
}

// recordCounter is a slog.Handler that counts records.
type recordCounter struct{ records *atomic.Int64 }

func (recordCounter) Enabled(context.Context, slog.Level) bool    { return true }
func (c recordCounter) Handle(context.Context, slog.Record) error { c.records.Add(1); return nil }
func (c recordCounter) WithAttrs([]slog.Attr) slog.Handler        { return c }
func (c recordCounter) WithGroup(string) slog.Handler             { return c }
