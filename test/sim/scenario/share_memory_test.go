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
	"google.golang.org/grpc/metadata"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/types/known/typepb"
	"google.golang.org/protobuf/types/known/wrapperspb"

	"github.com/understudy-rpc/understudy"
	"github.com/understudy-rpc/understudy/replica"
	"github.com/understudy-rpc/understudy/understudytest"
)

// The tests in this file are not parallel, because they measure the heap.

var bidirectional = &grpc.StreamDesc{ClientStreams: true, ServerStreams: true}

// checkHeap verifies that the heap has grown by at most three times the memory limit.
func (g *shareGroup) checkHeap(before int) {
	g.t.Helper()
	grown := liveHeap() - before
	g.t.Logf("the heap grew by %d MiB", grown>>20)
	if grown > 3*shareLimit {
		g.t.Error("want at most three times the limit")
	}
}

// put replaces a row with a large value.
func (shareService) put(ctx context.Context, in *shareRequest) (*script, error) {
	rowTable.Put(ctx, understudy.Path(in.GetName()), wrapperspb.String(strings.Repeat("x", 1e6)))
	return new(script), nil
}

// readSlowly sends a message and waits for a request after each row.
func (shareService) readSlowly(stream grpc.ServerStream) error {
	for range rowTable.Scan(stream.Context(), "") {
		if err := stream.SendMsg(new(script)); err != nil {
			return err
		}
		if err := stream.RecvMsg(new(shareRequest)); err != nil {
			return err
		}
	}
	return nil
}

func TestMemoryLimitCoversFormerRows(t *testing.T) {
	withShares(t, func(g *shareGroup) {
		conn := g.Dial("noisy")
		before := liveHeap()
		var streams []grpc.ClientStream
		for i := range 80 {
			if err := conn.Invoke(g.noisy, sharePut, &shareRequest{Name: fmt.Sprint(i % 2)}, new(script)); err != nil {
				g.t.Fatal(err)
			}
			stream, err := conn.NewStream(g.noisy, bidirectional, shareScan)
			if err != nil || stream.RecvMsg(new(script)) != nil {
				g.t.Fatalf("stream %d did not start: %v", i, err)
			}
			streams = append(streams, stream)
		}
		g.checkHeap(before)
		for i, want := range map[int]codes.Code{1: codes.ResourceExhausted, 78: codes.OK} {
			_ = streams[i].SendMsg(new(shareRequest))
			if err := streams[i].RecvMsg(new(script)); status.Code(err) != want {
				g.t.Errorf("stream %d got %v, want %v", i, err, want)
			}
		}
	})
}

// expanding returns a request of 2n bytes, which take about 170n once decoded.
func expanding(key string, n int) *shareRequest {
	return &shareRequest{Name: key, Oneofs: []string{""}, Fields: slices.Repeat([]*typepb.Field{{}}, n)}
}

func TestMemoryLimitCoversDecodedRequests(t *testing.T) {
	send := func(g *shareGroup, conn *grpc.ClientConn, method string, request *shareRequest) error {
		if method == shareHold {
			return conn.Invoke(g.noisy, method, request, new(script))
		}
		stream, err := conn.NewStream(g.noisy, &grpc.StreamDesc{ServerStreams: true}, method)
		if err != nil {
			return err
		}
		_ = stream.SendMsg(request) // RecvMsg returns the status
		_ = stream.CloseSend()
		return stream.RecvMsg(new(script))
	}
	for _, client := range []string{"library", "stock"} {
		for _, method := range []string{shareHold, shareRead, shareFollow} {
			t.Run(client+method, func(t *testing.T) {
				withShares(t, func(g *shareGroup) {
					conn := g.Dial("noisy", smallWindow)
					if client == "stock" {
						conn = g.DialStock("noisy", []int{1}, smallWindow)
					}
					err := send(g, conn, method, expanding("k", 100_000))
					if status.Code(err) != codes.ResourceExhausted || !strings.Contains(err.Error(), "decoded") {
						g.t.Errorf("a request that exceeds the limit by itself got %v", err)
					}
					before := liveHeap()
					for i := range 30 {
						g.calls.Go(func() {
							err := send(g, conn, method, expanding(fmt.Sprint(i), 15_000))
							if status.Code(err) == codes.ResourceExhausted {
								g.rejected.Add(1)
							}
						})
						time.Sleep(5 * time.Millisecond)
					}
					g.check()
					g.checkHeap(before)
				})
			})
		}
	}
}

func TestOrderedCallThatIsTooLargeForTheNextPrimary(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		s := shareService{make(chan struct{})}
		limit := 8 * shareLimit
		c := understudytest.New(t, 2, func(r grpc.ServiceRegistrar) {
			r.RegisterService(&shareDesc, s)
		}, understudytest.Tables(rowTable), understudytest.EachReplica(func(string) []replica.Option {
			defer func() { limit = shareLimit }()
			return []replica.Option{replica.WithMemoryLimit(limit), replica.WithKey(shareHold, "name"),
				replica.WithKey(shareFollow, "name"), replica.WithKey(shareCollect, "key")}
		}))
		conn := c.Dial("client")
		result := make(chan error, 1)
		go func() { result <- conn.Invoke(t.Context(), shareHold, expanding("k", 100_000), new(script)) }()
		time.Sleep(time.Second)
		c.Kill(0)
		close(s.released)
		if err := <-result; status.Code(err) != codes.Unknown {
			t.Errorf("the executed call got %v, want Unknown", err)
		}
	})
}

// collect keeps the fields of all requests in its StreamState, and confirms each request.
func (shareService) collect(stream grpc.ServerStream) error {
	state := new(shareRequest)
	understudy.StreamState(stream.Context(), state)
	for {
		request := new(shareRequest)
		if err := stream.RecvMsg(request); err != nil {
			return err
		}
		state.Fields = append(state.Fields, request.GetFields()...)
		if err := stream.SendMsg(new(script)); err != nil {
			return err
		}
	}
}

func (g *shareGroup) openCollect(conn *grpc.ClientConn) (send func(*shareRequest) error) {
	ctx := metadata.AppendToOutgoingContext(g.noisy, "key", "k")
	stream, err := conn.NewStream(ctx, bidirectional, shareCollect)
	if err != nil {
		g.t.Fatal(err)
	}
	return func(request *shareRequest) error {
		_ = stream.SendMsg(request) // RecvMsg returns the status
		return stream.RecvMsg(new(script))
	}
}

func TestMemoryLimitCoversStreamState(t *testing.T) {
	withShares(t, func(g *shareGroup) {
		send := g.openCollect(g.Dial("noisy"))
		before := liveHeap()
		var err error
		for i := 0; i < 400 && err == nil; i++ {
			err = send(expanding("", 500))
		}
		g.checkHeap(before)
		if status.Code(err) != codes.ResourceExhausted {
			g.t.Errorf("the stream got %v, want ResourceExhausted", err)
		}
		if s := g.Replica(1).Status(); s.FirstMismatch != nil {
			g.t.Errorf("the backup has diverged: %+v", s)
		}
	})
}

func TestIdleStreamsRetainNoMessage(t *testing.T) {
	withShares(t, func(g *shareGroup) {
		conn := g.Dial("noisy")
		before := liveHeap()
		for range 70 {
			if err := g.openCollect(conn)(&shareRequest{Edition: strings.Repeat("x", 1<<20)}); err != nil {
				g.t.Fatal(err)
			}
		}
		time.Sleep(time.Second)
		g.checkHeap(before)
	})
}
