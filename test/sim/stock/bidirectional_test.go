package stock

import (
	"context"
	"fmt"
	"strconv"
	"strings"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/encoding/gzip"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/encoding/protowire"
	"google.golang.org/protobuf/types/known/emptypb"
	"google.golang.org/protobuf/types/known/wrapperspb"

	"github.com/understudy-rpc/understudy"
	"github.com/understudy-rpc/understudy/internal/testutil/testservice"
	"github.com/understudy-rpc/understudy/internal/wire"
	"github.com/understudy-rpc/understudy/journal"
	"github.com/understudy-rpc/understudy/replica"
	"github.com/understudy-rpc/understudy/understudytest"
	"github.com/understudy-rpc/understudy/understudytest/simnet"
)

var notices = understudy.NewTable[text]("notices")

// board is a service whose streams have no keys.
type board struct {
	evaluating func() // called at the start of each evaluation of watch; may be nil
}

const (
	boardPost     = "/stock.Board/Post"
	boardPostEach = "/stock.Board/PostEach"
	boardAwait    = "/stock.Board/Await"
	boardEcho     = "/stock.Board/Echo"
	boardWatch    = "/stock.Board/Watch"
)

var boardDesc = testservice.Describe("stock.Board",
	testservice.Unary("Post", board.post),
	testservice.Streaming[board, text, text]("PostEach", true, true, board.postEach),
	testservice.Streaming[board, text, text]("Await", true, true, board.await),
	testservice.Streaming[board, text, text]("Echo", true, true, board.echo).ReadOnly(),
	testservice.Streaming[board, text, text]("Watch", true, true, board.watch).ReadOnly())

// post stores a notice under its first letter, and returns the length of the previous one.
func (board) post(ctx context.Context, notice text) (text, error) {
	previous, _ := notices.Get(ctx, understudy.Path(notice.Value[:1]))
	notices.Put(ctx, understudy.Path(notice.Value[:1]), notice)
	return wrapperspb.String(strconv.Itoa(len(previous.Value))), nil
}

func (b board) postEach(s grpc.ServerStream) error {
	understudy.StreamState(s.Context(), new(emptypb.Empty))
	for {
		notice := new(wrapperspb.StringValue)
		if err := s.RecvMsg(notice); err != nil {
			return err
		}
		reply, _ := b.post(s.Context(), notice) // never fails
		if err := s.SendMsg(reply); err != nil {
			return err
		}
	}
}

func (board) echo(s grpc.ServerStream) error {
	for {
		request, err := testservice.Receive(s)
		if err != nil {
			return err
		}
		if err := testservice.Send(s, request); err != nil {
			return err
		}
	}
}

// await answers each letter once it has a notice. When the call ends, it posts the notice "z".
func (board) await(s grpc.ServerStream) error {
	ctx := s.Context()
	letter := new(wrapperspb.StringValue)
	understudy.StreamState(ctx, letter)
	defer notices.Put(ctx, "z", wrapperspb.String("z"))

	for {
		if letter.Value == "" {
			if err := s.RecvMsg(letter); err != nil {
				return err
			}
		}

		err := understudy.Wait(ctx, 0, func() bool {
			_, found := notices.Get(ctx, understudy.Path(letter.Value))
			return found
		})
		if err != nil {
			return err
		}

		if err := s.SendMsg(letter); err != nil {
			return err
		}
		letter.Reset()
	}
}

// watch sends the notice whose letter the client has last requested, and then its changes.
func (b board) watch(s grpc.ServerStream) error {
	ctx := s.Context()
	requests := make(chan string, 1)
	understudy.Go(ctx, func(ctx context.Context) {
		defer close(requests)
		for {
			request := new(wrapperspb.StringValue)
			if s.RecvMsg(request) != nil {
				return
			}
			select {
			case requests <- request.Value:
			case <-ctx.Done():
				return
			}
		}
	})

	var letter string
	var notice text
	isOpen := true
	for {
		err := understudy.Wait(ctx, 0, func() bool {
			if b.evaluating != nil {
				b.evaluating()
			}
			last := notice
			select {
			case letter, isOpen = <-requests:
				last = nil
			default:
			}
			if letter == "" {
				return !isOpen
			}
			notice, _ = notices.Get(ctx, understudy.Path(letter))
			return last == nil || notice.Value != last.Value
		})
		if err != nil {
			return err
		}
		if !isOpen {
			return status.Error(codes.OutOfRange, "no more requests")
		}
		if err := s.SendMsg(notice); err != nil {
			return err
		}
	}
}

func newBoards(t *testing.T, b board, opts ...understudytest.Option) *understudytest.Cluster {
	register := func(s grpc.ServiceRegistrar) { s.RegisterService(&boardDesc, b) }
	return understudytest.New(t, 3, register, append(opts, understudytest.Tables(notices),
		understudytest.ReplicaOptions(replica.WithStockClients(), replica.WithPrincipal(replica.Anonymous)))...)
}

// dialEachWay returns a library client, and stock clients of the primary and of a backup.
func dialEachWay(c *understudytest.Cluster) []*grpc.ClientConn {
	return []*grpc.ClientConn{c.Dial("library"), c.DialStock("near", []int{0}), c.DialStock("far", []int{1})}
}

func delayPeers(c *understudytest.Cluster, delay time.Duration) {
	for from := range 3 {
		for to := range 3 {
			if from != to {
				c.Network().Slow(simnet.Link{From: fmt.Sprint("replica", from), To: fmt.Sprint("replica", to)}, delay)
			}
		}
	}
}

// openBriefly opens a stream that fails after 10 s, so that a missing answer cannot hang the test.
func openBriefly(t *testing.T, conn *grpc.ClientConn, method string, opts ...grpc.CallOption) grpc.ClientStream {
	t.Helper()
	ctx, cancel := context.WithTimeout(t.Context(), 10*time.Second)
	t.Cleanup(cancel)
	s, err := conn.NewStream(ctx, &grpc.StreamDesc{ClientStreams: true, ServerStreams: true}, method, opts...)
	if err != nil {
		t.Fatal(err)
	}
	return s
}

func TestOrderedStreamPipelinesItsMessages(t *testing.T) {
	run(t, func(t *testing.T) {
		const messages = 100
		c := newLedgers(t, understudytest.Level(understudy.Stable), understudytest.Journals(journal.Sync))
		delayPeers(c, time.Millisecond)

		for way, conn := range dialEachWay(c) {
			s := open(t, conn, "/stock.Ledger/AddEach")
			expect(t, exchange(s, "first"), strconv.Itoa(way*messages+1))
			time.Sleep(time.Second)

			began := time.Now()
			for range messages - 1 {
				_ = testservice.Send(s, "next") // Receive returns the status
			}
			for i := range messages - 1 {
				expect(t, outcome(testservice.Receive(s)), strconv.Itoa(way*messages+i+2))
			}
			if took := time.Since(began); took > 20*time.Millisecond {
				t.Errorf("way %d: %d messages took %v with 1 ms per hop", way, messages, took)
			}
		}
	})
}

// The stream and the largest row pass through a checkpoint to the replica that then takes over.
func TestOrderedStreamNeedsNoKey(t *testing.T) {
	run(t, func(t *testing.T) {
		const largest = 4<<20 - 5 // gRPC's default limit, less the field's tag and length
		c := newBoards(t, board{}, understudytest.Journals(journal.Sync))
		s := open(t, c.DialStock("client", []int{1}), boardPostEach)
		expect(t, exchange(s, "apple"), "0")
		expect(t, exchange(s, strings.Repeat("b", largest)), "0")

		c.Start(c.AddReplica())
		c.AwaitInSync(4)
		if err := c.Replica(0).Handover(t.Context(), "replica3"); err != nil {
			t.Fatal(err)
		}
		expect(t, exchange(s, "b"), strconv.Itoa(largest))

		c.Kill(3)
		expect(t, exchange(s, "a"), "5")
	})
}

func TestReadOnlyStreamWaitsForRequestOrCommit(t *testing.T) {
	run(t, func(t *testing.T) {
		c := newBoards(t, board{})
		for way, conn := range dialEachWay(c) {
			letter := strconv.Itoa(way)
			s := openBriefly(t, conn, boardWatch)
			time.Sleep(time.Second)
			expect(t, exchange(s, letter), "")

			expect(t, invoke(t.Context(), conn, boardPost, wrapperspb.String(letter+"!")), "0")
			expect(t, outcome(testservice.Receive(s)), letter+"!")
			expect(t, exchange(s, "x"), "")

			synctest.Wait()
			_ = s.CloseSend() // never fails
			expect(t, outcome(testservice.Receive(s)), "OutOfRange")
		}
	})
}

func TestConditionSeesTheWritesBeforeARequest(t *testing.T) {
	run(t, func(t *testing.T) {
		slowOnce := sync.OnceFunc(func() { time.Sleep(2 * time.Second) })
		conn := newBoards(t, board{evaluating: slowOnce}).Dial("client")
		s := openBriefly(t, conn, boardWatch)
		time.Sleep(time.Second) // the first evaluation has its snapshot
		expect(t, invoke(t.Context(), conn, boardPost, wrapperspb.String("apple")), "0")
		expect(t, exchange(s, "a"), "apple")
	})
}

func TestInterruptedBidirectionalReadNamesTheRemedies(t *testing.T) {
	run(t, func(t *testing.T) {
		c := newLedgers(t)
		s := open(t, c.DialStock("client", []int{1}), "/stock.Ledger/CountEach")
		expect(t, exchange(s, ""), "0//")

		c.Kill(0)
		_, err := testservice.Receive(s)
		if status.Code(err) != codes.Unavailable || !strings.Contains(err.Error(), "open the stream again") {
			t.Errorf("got %v, want Unavailable with the remedy", err)
		}
	})
}

// validatingStream rejects the message "invalid".
type validatingStream struct{ grpc.ServerStream }

func (s validatingStream) RecvMsg(m any) error {
	err := s.ServerStream.RecvMsg(m)
	if err == nil && m.(text).Value == "invalid" {
		return status.Error(codes.InvalidArgument, "invalid")
	}
	return err
}

func validateStream(srv any, ss grpc.ServerStream, _ *grpc.StreamServerInfo, next grpc.StreamHandler) error {
	return next(srv, validatingStream{ss})
}

// The client always gets the error. Only an interceptor's rejection must follow the earlier
// answers, because gRPC ends the stream at once for its own.
func TestRejectedRequestFollowsTheEarlierAnswers(t *testing.T) {
	const limit, earlier = 1 << 20, 3
	oversized := wrapperspb.String(strings.Repeat("x", limit))
	for name, tc := range map[string]struct {
		request    any
		compressor string
		want       codes.Code
	}{
		"oversized":  {oversized, "", codes.ResourceExhausted},
		"compressed": {oversized, gzip.Name, codes.ResourceExhausted},
		"malformed":  {wrapperspb.Bytes([]byte{0xff}), "", codes.Internal},
		"invalid":    {wrapperspb.String("invalid"), "", codes.InvalidArgument},
	} {
		t.Run(name, func(t *testing.T) {
			run(t, func(t *testing.T) {
				c := newBoards(t, board{}, understudytest.ServerOptions(grpc.MaxRecvMsgSize(limit),
					grpc.ChainStreamInterceptor(validateStream)), understudytest.Journals(journal.Sync))
				delayPeers(c, time.Millisecond)

				for way, conn := range dialEachWay(c) {
					for _, method := range []string{boardPostEach, boardEcho} {
						s := openBriefly(t, conn, method, grpc.UseCompressor(tc.compressor))
						for range earlier {
							_ = testservice.Send(s, "valid") // Receive returns the status
						}
						_ = s.SendMsg(tc.request) // likewise

						answers, err := countAnswers(s)
						hasMissedAnswers := answers < earlier && tc.want == codes.InvalidArgument
						if hasMissedAnswers || answers > earlier || status.Code(err) != tc.want {
							t.Errorf("way %d, %s: got %d answers and %v", way, method, answers, err)
						}
					}
				}
			})
		})
	}
}

// gRPC cancels a stock client's RPC at an oversized request, so the handler may see that
// cancellation and not the error. It must end in either case.
func TestOversizedRequestEndsTheHandler(t *testing.T) {
	run(t, func(t *testing.T) {
		const limit = 1 << 20
		for way := range 3 {
			c := newBoards(t, board{}, understudytest.ServerOptions(grpc.MaxRecvMsgSize(limit)))
			conn := dialEachWay(c)[way]
			expect(t, invoke(t.Context(), conn, boardPost, wrapperspb.String("a")), "0")

			s := openBriefly(t, conn, boardAwait)
			expect(t, exchange(s, "a"), "a")
			watcher := openBriefly(t, conn, boardWatch)
			expect(t, exchange(watcher, "z"), "")

			expect(t, exchange(s, strings.Repeat("x", limit)), "ResourceExhausted")
			expect(t, outcome(testservice.Receive(watcher)), "z")
		}
	})
}

func countAnswers(s grpc.ClientStream) (int, error) {
	for answers := 0; ; answers++ {
		if _, err := testservice.Receive(s); err != nil {
			return answers, err
		}
	}
}

func TestAnonymousConnectionsHaveSeparateSharesForStreams(t *testing.T) {
	for _, method := range []string{boardPostEach, boardEcho} {
		t.Run(method, func(t *testing.T) {
			run(t, func(t *testing.T) {
				// The entry replica has ample memory, so that the primary's accounts decide.
				c := newBoards(t, board{}, understudytest.EachReplica(func(name string) []replica.Option {
					opts := []replica.Option{replica.WithIncomingMetadata("padding")}
					if name == "replica0" {
						opts = append(opts, replica.WithMemoryLimit(16<<20))
					}
					return opts
				}))
				padding := strings.Repeat("x", 60<<10)
				tryOpen := func(conn *grpc.ClientConn) bool {
					s := open(t, conn, method, "padding", padding)
					_ = testservice.Send(s, "a") // Receive returns the status
					_, err := testservice.Receive(s)
					return err == nil
				}

				greedy := c.DialStock("greedy", []int{1})
				for opened := 0; tryOpen(greedy); opened++ {
					if opened == 400 {
						t.Fatal("the greedy connection has no limit")
					}
				}
				if !tryOpen(c.DialStock("modest", []int{1})) {
					t.Error("another connection cannot open a stream")
				}
			})
		})
	}
}

// The handlers wait through a checkpoint. A keyed write wakes one, as does the other's cleanup.
func TestStreamWithoutKeyWaitsThroughAJoin(t *testing.T) {
	run(t, func(t *testing.T) {
		c := newBoards(t, board{}, understudytest.ReplicaOptions(replica.WithKey(boardPost, "value")))
		conn := c.DialStock("client", []int{1})
		leaving := c.DialStock("leaving", []int{1})
		s := open(t, conn, boardAwait)
		_ = testservice.Send(s, "a")                                // Receive returns the status
		_ = testservice.Send(open(t, leaving, boardAwait), "never") // its cleanup is checked below
		time.Sleep(time.Second)

		c.Start(c.AddReplica())
		c.AwaitInSync(4)
		if err := c.Replica(0).Handover(t.Context(), "replica3"); err != nil {
			t.Fatal(err)
		}
		expect(t, invoke(t.Context(), conn, boardPost, wrapperspb.String("a")), "0")
		expect(t, outcome(testservice.Receive(s)), "a")

		c.Kill(3)
		time.AfterFunc(5*time.Second, func() { _ = leaving.Close() })
		expect(t, exchange(s, "z"), "z")
	})
}

// Each invalid byte of a status takes nine in a trailer. If a client could choose so large a
// status, gRPC would close the forwarding connection, which other clients share.
func TestForgedRejectionEndsOnlyItsOwnStream(t *testing.T) {
	run(t, func(t *testing.T) {
		field, kind, _ := protowire.ConsumeTag(wire.Oversized(2, 1))
		value := append([]byte{byte(codes.NotFound)}, strings.Repeat("\xff", 3<<20)...)
		forged := new(emptypb.Empty)
		forged.ProtoReflect().SetUnknown(protowire.AppendBytes(protowire.AppendTag(nil, field, kind), value))

		c := newBoards(t, board{})
		bystander := openBriefly(t, c.DialStock("bystander", []int{1}), boardWatch)
		expect(t, exchange(bystander, "a"), "")

		hostile := openBriefly(t, c.DialStock("hostile", []int{1}), boardPostEach)
		_ = hostile.SendMsg(forged) // Receive returns the status
		time.Sleep(10 * time.Millisecond)
		if got := exchange(bystander, "b"); got != "" {
			t.Fatalf("another client's stream has ended with %s", got)
		}
		expect(t, outcome(testservice.Receive(hostile)), "NotFound")
	})
}
