package scenario

import (
	"context"
	"errors"
	"fmt"
	"io"
	"strconv"
	"strings"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/types/known/wrapperspb"

	"github.com/understudy-rpc/understudy/internal/testutil/fakeload"
	"github.com/understudy-rpc/understudy/internal/testutil/testservice"
	"github.com/understudy-rpc/understudy/replica"
	"github.com/understudy-rpc/understudy/understudytest"
)

// sizes is a service whose requests give the reply size and a delay, such as "1000 5ms", followed
// by padding.
type sizes struct{ ledger }

func (s *sizes) answer(in string) string {
	var size int
	var delay string
	_, _ = fmt.Sscan(in, &size, &delay)
	d, _ := time.ParseDuration(delay)
	time.Sleep(d)
	return strings.Repeat("y", size)
}

func (s *sizes) do(ctx context.Context, in *wrapperspb.StringValue) (*wrapperspb.StringValue, error) {
	if _, err := s.ledger.add(ctx, fmt.Sprint(len(in.GetValue()))); err != nil {
		return nil, err
	}
	return wrapperspb.String(s.answer(in.GetValue())), nil
}

func (s *sizes) stream(stream grpc.ServerStream) error {
	for {
		in, err := testservice.Receive(stream)
		if errors.Is(err, io.EOF) {
			return nil
		}
		if err == nil {
			err = testservice.Send(stream, s.answer(in))
		}
		if err != nil {
			return err
		}
	}
}

var sizesDesc = testservice.Describe("test.Sizes", testservice.Unary("Do", (*sizes).do),
	sizesStream("Talk"), sizesStream("Watch").ReadOnly())

func sizesStream(name string) testservice.Method {
	return testservice.Streaming[*sizes, *wrapperspb.StringValue, *wrapperspb.StringValue](name, true, true,
		(*sizes).stream)
}

func registerSizes(s grpc.ServiceRegistrar) replica.Snapshotter {
	z := &sizes{}
	s.RegisterService(&sizesDesc, z)
	return z
}

// do makes a unary call with the given handler duration and approximate request size.
func do(ctx context.Context, conn *grpc.ClientConn, delay time.Duration, bytes int) error {
	return conn.Invoke(ctx, "/test.Sizes/Do", wrapperspb.String("0 "+delay.String()+" "+strings.Repeat("x", bytes)),
		new(wrapperspb.StringValue))
}

// openSizesStream opens a stream that can receive large messages.
func openSizesStream(ctx context.Context, t *testing.T, conn *grpc.ClientConn, method string) grpc.ClientStream {
	t.Helper()
	s, err := conn.NewStream(ctx, &grpc.StreamDesc{ClientStreams: true, ServerStreams: true}, "/test.Sizes/"+method,
		grpc.MaxCallRecvMsgSize(20<<20))
	if err != nil {
		t.Fatal(err)
	}
	return s
}

// roundTrip sends a message of about the given size and receives a reply of replySize bytes.
func roundTrip(s grpc.ClientStream, bytes, replySize int) error {
	err := testservice.Send(s, fmt.Sprint(replySize, " 0s ", strings.Repeat("x", bytes)))
	if err == nil {
		_, err = testservice.Receive(s)
	}
	return err
}

// A read-only stream used to hang if two consecutive messages each fit in the flow control window
// but together exceeded it.
func TestReadOnlyStreamAcceptsMixedMessageSizes(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c := newReflected(t, 3, registerSizes, understudytest.Logger(verbose))
		ctx, cancel := context.WithTimeout(t.Context(), 10*time.Second)
		defer cancel()
		s := openSizesStream(ctx, t, c.Dial("client"), "Watch")
		for i, size := range []int{10_000, 60_000, 60_000, 1_000_000, 10} {
			if err := roundTrip(s, size, 0); err != nil {
				t.Fatalf("message %d, of %d bytes: %v", i, size, err)
			}
		}
	})
}

// Each client receives a large stream reply or cancels its call, and then stays idle. Replicas must
// free the retained output soon, because other clients need the memory.
func TestStreamMemoryOfIdleClientsIsFreed(t *testing.T) {
	for _, cancels := range []bool{false, true} {
		t.Run(fmt.Sprint("cancels ", cancels), func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				c := newReflected(t, 3, registerSizes, understudytest.Logger(verbose))
				for i := range 20 {
					ctx, cancel := context.WithCancel(t.Context())
					s := openSizesStream(ctx, t, c.Dial(fmt.Sprint("client", i)), "Talk")
					if err := testservice.Send(s, fmt.Sprint(8<<20, " 0s")); err != nil {
						t.Fatalf("client %d: %v", i, err)
					}
					if !cancels {
						finishStream(t, s)
					}
					time.Sleep(500 * time.Millisecond)
					cancel()
				}
				time.Sleep(10 * time.Second)
				for i := range 3 {
					if m := c.Replica(i).Status().Memory; m.Streams > 1<<20 {
						t.Errorf("replica %d memory = %+v, want at most 1 MiB for streams", i, m)
					}
				}
			})
		})
	}
}

// finishStream closes the send side and receives the last reply and the end of the stream.
func finishStream(t *testing.T, s grpc.ClientStream) {
	t.Helper()
	if err := s.CloseSend(); err != nil {
		t.Error(err)
	}
	if _, err := testservice.Receive(s); err != nil {
		t.Fatal(err)
	}
	if _, err := testservice.Receive(s); !errors.Is(err, io.EOF) {
		t.Error(err)
	}
}

// A client that cannot reach one backup receives many large replies. That backup must free them as
// the other replicas do.
func TestBackupFreesStreamMemoryOfUnreachableClient(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c := newReflected(t, 3, registerSizes, understudytest.Logger(verbose))
		conn := c.Dial("client")
		if err := do(t.Context(), conn, 0, 0); err != nil {
			t.Fatal(err)
		}
		partition(c, "client", "replica1")
		time.Sleep(5 * time.Second)
		for range 50 {
			s := openSizesStream(t.Context(), t, conn, "Talk")
			if err := testservice.Send(s, fmt.Sprint(1<<20, " 0s")); err != nil {
				t.Fatal(err)
			}
			finishStream(t, s)
			time.Sleep(300 * time.Millisecond)
		}
		time.Sleep(time.Second)
		for i := range 3 {
			if m := c.Replica(i).Status().Memory; m.Streams > 2<<20 {
				t.Errorf("replica %d memory = %+v, want at most 2 MiB for streams", i, m)
			}
		}
	})
}

// One client makes consecutive streaming calls with large replies. Each call's output must be freed
// before a later call needs the memory.
func TestConsecutiveDownloadsDoNotExhaustMemory(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c := newReflected(t, 3, registerSizes, understudytest.Logger(verbose))
		conn := c.Dial("client")
		for range 20 {
			s := openSizesStream(t.Context(), t, conn, "Talk")
			if err := testservice.Send(s, fmt.Sprint(4<<20, " 0s")); err != nil {
				t.Fatal(err)
			}
			finishStream(t, s)
		}
	})
}

// fillBackups fills the backups' memory with requests that time out behind a slow call and are
// never ordered. Their clients then stay idle, so the backups keep them until the next takeover.
func fillBackups(t *testing.T, c *understudytest.Cluster) {
	t.Helper()
	var conns []*grpc.ClientConn
	for i := range 60 {
		conn := c.Dial(fmt.Sprint("client", i))
		if err := do(t.Context(), conn, 0, 0); err != nil {
			t.Fatal(err)
		}
		conns = append(conns, conn)
	}
	var calls sync.WaitGroup
	calls.Go(func() {
		if err := do(t.Context(), c.Dial("slow"), time.Second, 0); err != nil {
			t.Error(err)
		}
	})
	time.Sleep(10 * time.Millisecond)
	for _, conn := range conns {
		calls.Go(func() {
			ctx, cancel := context.WithTimeout(t.Context(), 300*time.Millisecond)
			defer cancel()
			_ = do(ctx, conn, 0, 3<<20)
		})
	}
	calls.Wait()
	time.Sleep(time.Minute)
}

// Backups used to keep timed-out requests indefinitely, which left the next primary without memory
// for new ones.
func TestNewPrimaryFreesExpiredRequests(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c := newReflected(t, 3, registerSizes, understudytest.Logger(verbose))
		fillBackups(t, c)
		c.Kill(c.Primary())
		fresh := c.Dial("fresh")
		for i := range 3 {
			if err := do(t.Context(), fresh, 0, 3<<20); err != nil {
				t.Errorf("call %d after the takeover: %v", i, err)
			}
		}
		if m := c.Replica(c.Primary()).Status().Memory; m.Waiting > 1<<20 {
			t.Errorf("new primary's memory = %+v, want at most 1 MiB of waiting requests", m)
		}
	})
}

// The primary acknowledges a request that no backup had memory for, and crashes. The new primary
// must get the request from the client.
func TestFullBackupsLoseNothing(t *testing.T) {
	for _, bytes := range []int{50 << 10, 1 << 20} { // a single message, and a chunked one
		t.Run(fmt.Sprint(bytes), func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				c := newReflected(t, 3, registerSizes, understudytest.Logger(verbose))
				fillBackups(t, c)
				conn := c.Dial("fresh")
				for _, size := range []int{0, bytes} {
					if err := do(t.Context(), conn, 0, size); err != nil {
						t.Fatal(err)
					}
				}
				c.Kill(c.Primary())
				for range 3 {
					if err := do(t.Context(), conn, 0, 0); err != nil {
						t.Error(err)
					}
				}
				done := 0
				for _, e := range c.State(c.Primary()).(*sizes).all() {
					if n, _ := strconv.Atoi(e.Name); n > bytes && n < bytes+10 {
						done++
					}
				}
				if done != 1 {
					t.Errorf("the acknowledged call was executed %d times, want 1", done)
				}
			})
		})
	}
}

// Streams and multiplexed calls queue up on one connection behind a slow handler, and none of them
// fails.
func TestBusyStreamsDoNotFailMultiplexedCalls(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c := newReflected(t, 3, registerSizes, understudytest.Logger(verbose),
			understudytest.Load(fakeload.Busy))
		conn := c.Dial("client")
		if err := do(t.Context(), conn, 0, 0); err != nil {
			t.Fatal(err)
		}
		time.Sleep(time.Second)
		var streams []grpc.ClientStream
		for range 30 {
			s := openSizesStream(t.Context(), t, conn, "Talk")
			if err := roundTrip(s, 0, 0); err != nil {
				t.Fatal(err)
			}
			streams = append(streams, s)
		}
		watch := openSizesStream(t.Context(), t, conn, "Watch")
		if err := roundTrip(watch, 0, 0); err != nil {
			t.Fatal(err)
		}

		var calls sync.WaitGroup
		calls.Go(func() {
			if err := do(t.Context(), c.Dial("slow"), 2*time.Second, 0); err != nil {
				t.Error(err)
			}
		})
		time.Sleep(10 * time.Millisecond)
		for i, s := range streams {
			calls.Go(func() {
				for range 60 {
					if err := testservice.Send(s, "0 0s "+strings.Repeat("x", 1000)); err != nil {
						t.Errorf("stream %d: %v", i, err)
						return
					}
				}
				for range 60 {
					if _, err := testservice.Receive(s); err != nil {
						t.Errorf("stream %d: %v", i, err)
						return
					}
				}
			})
		}
		for i := range 40 {
			calls.Go(func() {
				time.Sleep(time.Duration(i) * 40 * time.Millisecond)
				if err := do(t.Context(), conn, 0, 0); err != nil {
					t.Errorf("call without a deadline: %v", err)
				}
			})
		}
		for range 20 { // waves of calls that expire
			for range 850 {
				calls.Go(func() {
					ctx, cancel := context.WithTimeout(t.Context(), 50*time.Millisecond)
					defer cancel()
					if err := do(ctx, conn, 0, 0); err != nil && status.Code(err) != codes.DeadlineExceeded {
						t.Errorf("call with a short deadline returned %v, want success or DeadlineExceeded", err)
					}
				})
			}
			time.Sleep(50 * time.Millisecond)
		}
		calls.Wait()
		if err := roundTrip(watch, 0, 0); err != nil {
			t.Errorf("read-only stream failed: %v", err)
		}
	})
}
