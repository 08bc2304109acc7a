package tasks

import (
	"context"
	"errors"
	"fmt"
	"strings"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/credentials/insecure"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/types/known/emptypb"

	"github.com/understudy-rpc/understudy"
	"github.com/understudy-rpc/understudy/election"
	"github.com/understudy-rpc/understudy/internal/format"
	"github.com/understudy-rpc/understudy/internal/mover"
	"github.com/understudy-rpc/understudy/internal/slot"
	"github.com/understudy-rpc/understudy/internal/testutil/testservice"
	"github.com/understudy-rpc/understudy/internal/wire"
	pb "github.com/understudy-rpc/understudy/proto/understudy/v1"
	"github.com/understudy-rpc/understudy/replica"
	"github.com/understudy-rpc/understudy/understudytest"
)

// callAsTask sends a request with the given idempotency key, as an attempt of a task does.
func (g *group) callAsTask(method, key string, request *text) error {
	return g.conn.Invoke(withKey(wire.MarkTask(g.t.Context()), key), method, request, new(text))
}

// retryAfterFix returns the code of a task's second attempt, if only the first runs into fail.
func (l *ledger) retryAfterFix(method, key string, fail func() error) codes.Code {
	var isFixed atomic.Bool
	request := l.request("ann", func(context.Context) (string, error) {
		if isFixed.Load() {
			return "", nil
		}
		return "", fail()
	})
	if l.callAsTask(method, key, request) == nil {
		l.t.Errorf("%s: the first attempt has succeeded", key)
	}
	l.AwaitExecuted()
	isFixed.Store(true)
	return status.Code(l.callAsTask(method, key, request))
}

func TestTaskOutlivesABugOfItsReceiverButNotARefusal(t *testing.T) {
	t.Parallel()
	for name, opts := range map[string][]replica.Option{
		"deterministic": nil, "ordinary": {replica.WithOrdinaryHandlers()},
	} {
		t.Run(name, func(t *testing.T) {
			inBubble(t, func(t *testing.T) {
				l := startLedger(t, opts...)
				for bug, tt := range map[string]struct {
					fail func() error
					want codes.Code
				}{
					"panic":    {func() error { panic("bug") }, codes.OK},
					"plain":    {func() error { return errors.New("bug") }, codes.OK},
					"internal": {func() error { return status.Error(codes.Internal, "bug") }, codes.OK},
					"refusal":  {func() error { return status.Error(codes.NotFound, "no account") }, codes.NotFound},
				} {
					for _, method := range []string{keyed, primaryOnly} {
						if got := l.retryAfterFix(method, bug+method, tt.fail); got != tt.want {
							t.Errorf("%s in %s: the retry has the code %v, want %v", bug, method, got, tt.want)
						}
					}
				}
				wantEqualReplicas(t, l.Cluster)
			})
		})
	}
}

func TestEarlierProtocolStoresABugForATask(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		useBuild(t, format.TaskErrorProtocol-1)
		got := startLedger(t).retryAfterFix(keyed, "key", func() error { return errors.New("bug") })
		if got != codes.Unknown {
			t.Errorf("the retry has the code %v", got)
		}
	})
}

// fill makes calls of tasks with large replies, until n have succeeded or one is refused.
func (l *ledger) fill(method, root string, n int) {
	l.t.Helper()
	request := l.request(root, func(context.Context) (string, error) { return strings.Repeat("x", 1000), nil })
	for range n {
		l.bursts++
		if err := l.callAsTask(method, fmt.Sprint("fill", l.bursts), request); err != nil {
			l.wantCode(err, codes.ResourceExhausted)
			return
		}
	}
}

func TestMovedKeysOfTasksStayWithinTheirQuarter(t *testing.T) {
	inBubble(t, func(t *testing.T) {
		l := startLedger(t)
		l.InitShards()
		other := l.AddShard("second", 1)
		other.TakeKeys("other")
		for range 3 {
			l.fill(keyed, "ann", 1000)
			other.TakeKeys("ann")
			l.TakeKeys("ann")
		}
		if s := l.state(); s.TaskKeyBytes > ledgerQuota*3/8 || s.TaskKeyPercent < 100 {
			t.Errorf("the state is %+v, want a full quarter of tasks' keys", s)
		}
	})
}

// A rekeyedLedger has two shards. The first has the keys of tasks' calls from before the method
// keyless gained a key.
type rekeyedLedger struct {
	*ledger
	target   *understudytest.Cluster
	exported atomic.Int64 // bytes of data in the chunks of all moves
}

func startRekeyedLedger(t *testing.T, calledByTasks string) *rekeyedLedger {
	l := &rekeyedLedger{ledger: startLedger(t)}
	l.fill(calledByTasks, "bob", 20)
	next := l.release()
	next.Options = append(next.Options, replica.WithKey(keyless, "value:{key}/*"))
	l.must(l.Deploy(next))

	l.InitShards()
	l.target = l.AddShard("second", 1)
	return l
}

// countedStream adds the data of the chunks that it receives to a counter.
type countedStream struct {
	grpc.ClientStream
	bytes *atomic.Int64
}

func (s countedStream) RecvMsg(m any) error {
	err := s.ClientStream.RecvMsg(m)
	if resp, ok := m.(*pb.ExportSlotsResponse); ok {
		s.bytes.Add(int64(len(resp.GetChunk().GetData())))
	}
	return err
}

// move moves the slot of a key to the target, and returns the bytes that it has copied.
func (l *rekeyedLedger) move(key string) (bytes int64, _ error) {
	count := func(ctx context.Context, d *grpc.StreamDesc, conn *grpc.ClientConn, method string,
		open grpc.Streamer, opts ...grpc.CallOption) (grpc.ClientStream, error) {
		stream, err := open(ctx, d, conn, method, opts...)
		return countedStream{stream, &l.exported}, err
	}
	m := mover.New(mover.Config{Service: l.Group(), Store: l.Store(),
		Dial: func(r election.Replica) (*grpc.ClientConn, error) {
			return grpc.NewClient("passthrough:///"+r.PeerAddr, grpc.WithContextDialer(l.Network().Dialer("operator")),
				grpc.WithTransportCredentials(insecure.NewCredentials()), grpc.WithStreamInterceptor(count))
		}})
	defer m.Close()

	err := m.Run(l.t.Context(), mover.To(l.target.Group(), []int{int(slot.Of(key))}), l.target.Group())
	return l.exported.Swap(0), err
}

func TestChangeOfKeysLeavesTheTasksOfOtherMethodsInTheirSlots(t *testing.T) {
	inBubble(t, func(t *testing.T) {
		l := startRekeyedLedger(t, keyed)
		if bytes, err := l.move("ann"); bytes > 0 || err != nil {
			t.Errorf("the move of an empty slot has copied %d bytes, and returned %v", bytes, err)
		}
		if bytes, err := l.move("bob"); bytes < 20_000 || err != nil {
			t.Errorf("the move of the keys' slot has copied %d bytes, and returned %v", bytes, err)
		}
	})
}

func TestKeysOfEverySlotAreCopiedOnce(t *testing.T) {
	inBubble(t, func(t *testing.T) {
		l := startRekeyedLedger(t, keyless)
		if bytes, err := l.move("ann"); bytes < 20_000 || err != nil {
			t.Errorf("the first move has copied %d bytes, and returned %v", bytes, err)
		}
		if bytes, err := l.move("bob"); bytes > 0 || err != nil {
			t.Errorf("the second move has copied %d bytes, and returned %v", bytes, err)
		}

		// A request from before the change has used the key, so only its record can refuse this.
		l.wantCode(l.callAsTask(keyless, "fill1", l.request("bob", nil)), codes.InvalidArgument)
	})
}

func TestMoveCountsTheKeysOfEverySlot(t *testing.T) {
	inBubble(t, func(t *testing.T) {
		l := startRekeyedLedger(t, keyed)
		l.target.TakeKeys("ann")
		l.do("ann", func(ctx context.Context) { put(ctx, "ann/1", strings.Repeat("x", ledgerQuota*3/4)) })

		// This change makes the keys at the source valid in every slot.
		next := l.release()
		next.Options = []replica.Option{replica.WithKey(keyless, "value:{key}/*"),
			replica.WithKey(streamed, "value:{key}/*"), replica.WithOrdered(streamed),
			replica.WithKey(primaryOnly, "value:{key}/*"), replica.WithPrimaryOnly(primaryOnly)}
		for i := range 3 {
			l.Stop(i)
		}
		l.must(l.Deploy(next, 0, 1, 2))

		_, err := l.move("cid")
		if s := l.target.Replica(0).Status().State; err == nil || !strings.Contains(err.Error(), "do not fit") {
			t.Errorf("the move has returned %v, and the target has %+v", err, s)
		}
	})
}

const (
	notify         = "/tasks.Inbox/Notify"
	notifyAndReply = "/tasks.Inbox/NotifyAndReply"
)

var inboxDesc = testservice.Describe("tasks.Inbox",
	testservice.Unary("Notify", func(received *atomic.Int64, _ context.Context, _ *text) (*emptypb.Empty, error) {
		received.Add(1)
		return new(emptypb.Empty), nil
	}).OneWay(),
	testservice.Unary("NotifyAndReply", func(_ any, ctx context.Context, _ *text) (*emptypb.Empty, error) {
		_, err := understudy.SideEffect(ctx, "reply", func(context.Context) ([]byte, error) { return nil, nil })
		return new(emptypb.Empty), err
	}).OneWay())

func TestFullSpaceForKeysStallsOnlyOneWayCallsThatNeedItAndShowsTheCause(t *testing.T) {
	inBubble(t, func(t *testing.T) {
		var received atomic.Int64
		l := &ledger{group: &group{service: new(service), t: t}}
		r := l.release()
		r.Register = func(s grpc.ServiceRegistrar) {
			s.RegisterService(&serviceDesc, l.service)
			s.RegisterService(&inboxDesc, &received)
		}
		l.Cluster = r.Start(t, 1, understudytest.Name("ledger"),
			understudytest.ReplicaOptions(replica.WithPrincipal(replica.Anonymous),
				replica.WithStateQuota(ledgerQuota)))
		l.conn = l.Dial("client")

		var toLedger *grpc.ClientConn
		sender := &group{service: new(service), t: t}
		sender.Cluster = understudytest.Calling(func(p *understudytest.Process) understudytest.Release {
			toLedger = p.Dial("ledger")
			return sender.release()
		}).Start(t, 1, understudytest.Beside(l.Cluster))
		sender.conn = sender.Dial("caller")
		send := func(method string) {
			_, err := sender.call(keyed, "ann", func(ctx context.Context) (string, error) {
				return "", toLedger.Invoke(ctx, method, new(text), new(emptypb.Empty))
			})
			sender.must(err)
			time.Sleep(6 * time.Second)
		}
		send(notifyAndReply)

		request := l.request("bob", func(context.Context) (string, error) { return strings.Repeat("x", 1000), nil })
		for i := 0; l.conn.Invoke(withKey(t.Context(), fmt.Sprint(i)), keyed, request, new(text)) == nil; {
			i++
		}
		send(notify)
		if received.Load() != 1 {
			t.Error("a call that stores no key has not arrived")
		}

		send(notifyAndReply)
		for _, g := range []*group{l.group, sender} {
			if text := g.Replica(0).Status().LastWarning.Text; !strings.Contains(text, "idempotency key quota") {
				t.Errorf("the status of %s has the warning %q", g.Group(), text)
			}
		}
	})
}
