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

	"github.com/understudy-rpc/understudy/internal/testutil/testservice"
	"github.com/understudy-rpc/understudy/replica"
	"github.com/understudy-rpc/understudy/transport"
	"github.com/understudy-rpc/understudy/understudytest"
)

// sizes answers with as many bytes as it is told, after as long: "1000 5ms", and what fills up.
type sizes struct{ ledger }

func (s *sizes) answer(in string) string {
	var size int
	var takes string
	_, _ = fmt.Sscan(in, &size, &takes)
	d, _ := time.ParseDuration(takes)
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

// do makes a unary call that takes so long, with a request of about so many bytes.
func do(ctx context.Context, conn *grpc.ClientConn, takes time.Duration, bytes int) error {
	return conn.Invoke(ctx, "/test.Sizes/Do", wrapperspb.String("0 "+takes.String()+" "+strings.Repeat("x", bytes)),
		new(wrapperspb.StringValue))
}

// talk opens a streaming call whose messages may be large.
func talk(ctx context.Context, t *testing.T, conn *grpc.ClientConn, method string) grpc.ClientStream {
	t.Helper()
	s, err := conn.NewStream(ctx, &grpc.StreamDesc{ClientStreams: true, ServerStreams: true}, "/test.Sizes/"+method,
		grpc.MaxCallRecvMsgSize(20<<20))
	if err != nil {
		t.Fatal(err)
	}
	return s
}

// ask sends a message of so many bytes, and waits for the answer, which has as many as it wants.
func ask(s grpc.ClientStream, bytes, wants int) error {
	err := testservice.Send(s, fmt.Sprint(wants, " 0s ", strings.Repeat("x", bytes)))
	if err == nil {
		_, err = testservice.Receive(s)
	}
	return err
}

// TestReadStreamTakesAnySizes: a read-only call's message may follow a smaller one. It hung, if
// both were more than its window takes, and one of them alone wasn't.
func TestReadStreamTakesAnySizes(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c := understudytest.New(t, 3, registerSizes, understudytest.Logger(verbose))
		ctx, cancel := context.WithTimeout(t.Context(), 10*time.Second)
		defer cancel()
		s := talk(ctx, t, c.Dial("client"), "Watch")
		for i, size := range []int{10_000, 60_000, 60_000, 1_000_000, 10} {
			if err := ask(s, size, 0); err != nil {
				t.Fatalf("message %d, of %d bytes: %v", i, size, err)
			}
		}
	})
}

// TestIdleClientsLeaveNothing: clients each have a large answer, or cancel their call. What
// replicas keep for that goes soon, though the clients say nothing more: others need the room.
func TestIdleClientsLeaveNothing(t *testing.T) {
	for _, cancels := range []bool{false, true} {
		t.Run(fmt.Sprint("cancels ", cancels), func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				c := understudytest.New(t, 3, registerSizes, understudytest.Logger(verbose))
				for i := range 20 {
					ctx, cancel := context.WithCancel(t.Context())
					s := talk(ctx, t, c.Dial(fmt.Sprint("client", i)), "Talk")
					if err := testservice.Send(s, fmt.Sprint(8<<20, " 0s")); err != nil {
						t.Fatalf("client %d: %v", i, err)
					}
					if !cancels {
						endsAfter(t, s)
					}
					time.Sleep(500 * time.Millisecond)
					cancel()
				}
				time.Sleep(10 * time.Second)
				for i := range 3 {
					if m := c.Replica(i).Status().Memory; m.Streams > 1<<20 {
						t.Errorf("replica %d keeps %+v", i, m)
					}
				}
			})
		})
	}
}

// endsAfter sends no more, and has the last answer.
func endsAfter(t *testing.T, s grpc.ClientStream) {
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

// TestUnheardClientLeavesNothing: a client can't reach a backup, and has large answers, one after
// the other. The backup forgets them as the others do.
func TestUnheardClientLeavesNothing(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c := understudytest.New(t, 3, registerSizes, understudytest.Logger(verbose))
		conn := c.Dial("client")
		if err := do(t.Context(), conn, 0, 0); err != nil {
			t.Fatal(err)
		}
		partition(c, "client", "replica1")
		time.Sleep(5 * time.Second)
		for range 50 {
			s := talk(t.Context(), t, conn, "Talk")
			if err := testservice.Send(s, fmt.Sprint(1<<20, " 0s")); err != nil {
				t.Fatal(err)
			}
			endsAfter(t, s)
			time.Sleep(300 * time.Millisecond)
		}
		time.Sleep(time.Second)
		for i := range 3 {
			if m := c.Replica(i).Status().Memory; m.Streams > 2<<20 {
				t.Errorf("replica %d keeps %+v", i, m)
			}
		}
	})
}

// TestDownloadsFollowEachOther: one client has large answers, each in a call of its own. What a
// call has said is forgotten before there is no room for the next one.
func TestDownloadsFollowEachOther(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c := understudytest.New(t, 3, registerSizes, understudytest.Logger(verbose))
		conn := c.Dial("client")
		for range 20 {
			s := talk(t.Context(), t, conn, "Talk")
			if err := testservice.Send(s, fmt.Sprint(4<<20, " 0s")); err != nil {
				t.Fatal(err)
			}
			endsAfter(t, s)
		}
	})
}

// fillBackups lets callers give up while a turn takes long. Their clients are idle from then on,
// and backups have those requests until somebody else leads.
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

// TestExpiredRequestsLeaveRoom: backups had the requests of callers who had given up for ever, and
// the next primary no room for others.
func TestExpiredRequestsLeaveRoom(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c := understudytest.New(t, 3, registerSizes, understudytest.Logger(verbose))
		fillBackups(t, c)
		c.Kill(c.Primary())
		fresh := c.Dial("fresh")
		for i := range 3 {
			if err := do(t.Context(), fresh, 0, 3<<20); err != nil {
				t.Errorf("call %d after the takeover: %v", i, err)
			}
		}
		if m := c.Replica(c.Primary()).Status().Memory; m.Waiting > 1<<20 {
			t.Errorf("the new primary keeps %+v", m)
		}
	})
}

// TestFullBackupsLoseNothing: a reply is accepted, whose request no backup had room for, and the
// primary dies. Its client still has the request, and whoever takes over asks for it.
func TestFullBackupsLoseNothing(t *testing.T) {
	for _, bytes := range []int{50 << 10, 1 << 20} { // in one message, and in parts
		t.Run(fmt.Sprint(bytes), func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				c := understudytest.New(t, 3, registerSizes, understudytest.Logger(verbose))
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
					t.Errorf("the call whose reply was accepted was executed %d times", done)
				}
			})
		})
	}
}

// TestBusyStreamsDoNotFailMultiplexedCalls: streams and multiplexed calls queue up on one
// connection during a slow turn, and none of them fails.
func TestBusyStreamsDoNotFailMultiplexedCalls(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c := understudytest.New(t, 3, registerSizes, understudytest.Logger(verbose),
			understudytest.ClientOptions(transport.WithSharedStream()),
			understudytest.ReplicaOptions(replica.SharedStream()))
		conn := c.Dial("client")
		if err := do(t.Context(), conn, 0, 0); err != nil {
			t.Fatal(err)
		}
		time.Sleep(time.Second)
		var streams []grpc.ClientStream
		for range 30 {
			s := talk(t.Context(), t, conn, "Talk")
			if err := ask(s, 0, 0); err != nil {
				t.Fatal(err)
			}
			streams = append(streams, s)
		}
		watch := talk(t.Context(), t, conn, "Watch")
		if err := ask(watch, 0, 0); err != nil {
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
					t.Errorf("a call that nobody has cancelled: %v", err)
				}
			})
		}
		for range 20 { // waves of calls that expire
			for range 850 {
				calls.Go(func() {
					ctx, cancel := context.WithTimeout(t.Context(), 50*time.Millisecond)
					defer cancel()
					if err := do(ctx, conn, 0, 0); err != nil && status.Code(err) != codes.DeadlineExceeded {
						t.Errorf("a call that expires: %v", err)
					}
				})
			}
			time.Sleep(50 * time.Millisecond)
		}
		calls.Wait()
		if err := ask(watch, 0, 0); err != nil {
			t.Errorf("a read-only call, though no replica has died: %v", err)
		}
	})
}
