package stock

import (
	"context"
	"errors"
	"fmt"
	"io"
	"strings"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/metadata"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/types/known/emptypb"
	"google.golang.org/protobuf/types/known/wrapperspb"

	"github.com/understudy-rpc/understudy"
	"github.com/understudy-rpc/understudy/internal/testutil/testservice"
	"github.com/understudy-rpc/understudy/replica"
	"github.com/understudy-rpc/understudy/understudytest"
)

// The service stock.Counters has a counter for each resource name, and one root for each project.
const (
	projectTemplate = "{project=projects/*}/**"
	counterTemplate = "{project=projects/*}/counters/{counter}"

	increment     = "/stock.Counters/Increment"
	claim         = "/stock.Counters/Claim"
	poll          = "/stock.Counters/Poll"
	incrementEach = "/stock.Counters/IncrementEach"
	readEach      = "/stock.Counters/ReadEach"
	upload        = "/stock.Counters/Upload"
	incrementOnce = "/stock.Counters/IncrementOnce"

	nearCounter = "projects/near/counters/c" // in the shard of the entry replica
	farCounter  = "projects/f.~är/counters/c"
)

var counterRows = understudy.NewTable[text]("counters")

type counters struct{}

var countersDesc = testservice.Describe("stock.Counters",
	testservice.Unary("Increment", counters.increment),
	testservice.Unary("Claim", counters.claim),
	testservice.Unary("Poll", counters.poll).ReadOnly().Key("value:"+counterTemplate),
	testservice.Streaming[counters, text, text]("IncrementEach", true, true, answerEach(counters.increment)),
	testservice.Streaming[counters, text, text]("ReadEach", true, true, answerEach(counters.read)).ReadOnly().
		Key("@first_message, value:"+projectTemplate),
	testservice.Streaming[counters, text, text]("Upload", true, true, counters.upload),
	testservice.Streaming[counters, text, text]("IncrementOnce", false, true, counters.upload))

func (counters) increment(ctx context.Context, name text) (text, error) {
	row, _ := counterRows.Get(ctx, understudy.ResourceKey(counterTemplate, name.Value))
	row.Value += "+"
	counterRows.Put(ctx, understudy.ResourceKey(counterTemplate, name.Value), row)
	return row, nil
}

func (counters) read(ctx context.Context, name text) (text, error) {
	row, _ := counterRows.Get(ctx, understudy.ResourceKey(counterTemplate, name.Value))
	return row, nil
}

// poll waits for five seconds until a counter exists.
func (c counters) poll(ctx context.Context, name text) (text, error) {
	if row, _ := c.read(ctx, name); row.Value != "" {
		return row, nil
	}
	return nil, understudy.RetryOnChange(fmt.Errorf("poll: %w", understudy.ErrEmptyReply), 5*time.Second)
}

// claim is like poll, but increments the counter even if it then waits.
func (c counters) claim(ctx context.Context, name text) (text, error) {
	row, err := c.poll(ctx, name)
	_, _ = c.increment(ctx, name)
	return row, err
}

// upload increments counters, sends nothing, and never ends by itself.
func (c counters) upload(stream grpc.ServerStream) error {
	ctx := stream.Context()
	understudy.StreamState(ctx, new(emptypb.Empty))
	for name := new(wrapperspb.StringValue); stream.RecvMsg(name) == nil; {
		_, _ = c.increment(ctx, name)
	}
	return understudy.Wait(ctx, understudy.NoTimeout, func() bool { return false })
}

func answerEach(f func(counters, context.Context, text) (text, error)) func(counters, grpc.ServerStream) error {
	return func(c counters, stream grpc.ServerStream) error {
		understudy.StreamState(stream.Context(), new(emptypb.Empty))
		for name := new(wrapperspb.StringValue); stream.RecvMsg(name) == nil; {
			reply, _ := f(c, stream.Context(), name)
			if err := stream.SendMsg(reply); err != nil {
				return err
			}
		}
		return nil
	}
}

func registerCounters(s grpc.ServiceRegistrar) { s.RegisterService(&countersDesc, counters{}) }

// counterOptions declares the keys that the descriptor lacks.
func counterOptions() []replica.Option {
	opts := []replica.Option{replica.WithStockClients(), replica.WithPrincipal(replica.Anonymous)}
	for _, method := range []string{increment, claim, incrementOnce} {
		opts = append(opts, replica.WithKey(method, "value:"+counterTemplate))
	}
	for _, method := range []string{incrementEach, upload} {
		opts = append(opts, replica.WithKey(method, "@first_message", "value:"+projectTemplate))
	}
	return opts
}

// newCounterShards starts a service with the shards of nearCounter and farCounter.
func newCounterShards(t *testing.T, opts ...understudytest.Option) (service, near, far *understudytest.Cluster) {
	opts = append(opts, understudytest.Tables(counterRows), understudytest.ReplicaOptions(counterOptions()...))
	service = understudytest.New(t, 0, registerCounters, opts...)
	near = service.AddShard("near", 3)
	far = service.AddShard("far", 3)
	service.InitShards()
	near.TakeKeys(understudy.ResourceKey(projectTemplate, nearCounter))
	far.TakeKeys(understudy.ResourceKey(projectTemplate, farCounter))
	return service, near, far
}

func dialBackup(c *understudytest.Cluster, opts ...grpc.DialOption) *grpc.ClientConn {
	return c.DialStock("stock", []int{(c.Primary() + 1) % 3}, opts...)
}

// forEachClient runs f with two shards, once for a stock client and once for a library client.
func forEachClient(t *testing.T, f func(t *testing.T, conn *grpc.ClientConn, far *understudytest.Cluster)) {
	t.Run("stock", func(t *testing.T) {
		run(t, func(t *testing.T) {
			_, near, far := newCounterShards(t)
			f(t, dialBackup(near), far)
		})
	})
	t.Run("library", func(t *testing.T) {
		run(t, func(t *testing.T) {
			service, _, far := newCounterShards(t)
			f(t, service.Dial("library"), far)
		})
	})
}

func expectStatus(t *testing.T, err error, code codes.Code, text string) {
	t.Helper()
	if status.Code(err) != code || !strings.Contains(err.Error(), text) {
		t.Errorf("got %v, want %v with %q", err, code, text)
	}
}

func TestTemplateSelectsTheShard(t *testing.T) {
	forEachClient(t, func(t *testing.T, conn *grpc.ClientConn, _ *understudytest.Cluster) {
		for _, name := range []string{nearCounter, farCounter, "projects/f/counters/är"} {
			expect(t, invoke(t.Context(), conn, increment, wrapperspb.String(name)), "+")
			expect(t, invoke(t.Context(), conn, poll, wrapperspb.String(name)), "+")
		}

		for _, method := range []string{increment, poll} {
			err := conn.Invoke(t.Context(), method, wrapperspb.String("projects/p"), new(wrapperspb.StringValue))
			expectStatus(t, err, codes.InvalidArgument, "value:"+counterTemplate)
		}
	})
}

func TestFirstMessageSelectsTheShard(t *testing.T) {
	forEachClient(t, func(t *testing.T, conn *grpc.ClientConn, far *understudytest.Cluster) {
		// The caller's own value of the reserved entry must have no effect.
		writer := open(t, conn, incrementEach, "understudy-key-bin", "forged")
		reader := open(t, conn, readEach, "understudy-key-bin", "forged")
		expect(t, exchange(writer, farCounter), "+")
		expect(t, exchange(reader, farCounter), "+")

		far.Start(far.AddReplica())
		far.AwaitInSync(4)
		far.Kill(far.Primary())
		expect(t, exchange(writer, farCounter), "++")
		expect(t, exchange(writer, nearCounter), "FailedPrecondition") // only the first message has the key
	})
}

func TestStreamWithoutValidFirstMessageFails(t *testing.T) {
	forEachClient(t, func(t *testing.T, conn *grpc.ClientConn, _ *understudytest.Cluster) {
		for _, method := range []string{incrementEach, readEach} {
			closed := open(t, conn, method)
			_ = closed.CloseSend()
			_, err := testservice.Receive(closed)
			expectStatus(t, err, codes.InvalidArgument, "closed it without one")

			mismatched := open(t, conn, method)
			_ = testservice.Send(mismatched, "folders/f")
			_, err = testservice.Receive(mismatched)
			expectStatus(t, err, codes.InvalidArgument, "value:"+projectTemplate)

			began := time.Now()
			_, err = testservice.Receive(open(t, conn, method))
			if waited := time.Since(began); err == nil || waited.Round(time.Second) != 30*time.Second {
				t.Errorf("a silent stream ended with %v after %v, want an error after 30 s", err, waited)
			}
		}
	})
}

func TestFirstMessageInUnitTest(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		ctx := t.Context()
		conn := understudytest.NewUnit(t, registerCounters, understudytest.Tables(counterRows),
			understudytest.ReplicaOptions(counterOptions()...)).Dial("client")
		desc := &grpc.StreamDesc{ClientStreams: true, ServerStreams: true}

		stream, _ := conn.NewStream(ctx, desc, incrementEach)
		expect(t, exchange(stream, farCounter), "+")
		expect(t, exchange(stream, nearCounter), "FailedPrecondition")

		stream, _ = conn.NewStream(ctx, desc, readEach)
		_ = stream.CloseSend()
		expect(t, outcome(testservice.Receive(stream)), "InvalidArgument")

		expect(t, invoke(ctx, conn, claim, wrapperspb.String(nearCounter)), "")
	})
}

// countingStream counts the messages that it receives.
type countingStream struct {
	grpc.ServerStream
	received *atomic.Int64
}

func (s countingStream) RecvMsg(m any) error {
	err := s.ServerStream.RecvMsg(m)
	if err == nil {
		s.received.Add(1)
	}
	return err
}

func TestInterceptorsSeeTheFirstMessageOnce(t *testing.T) {
	run(t, func(t *testing.T) {
		var received atomic.Int64
		service, near, _ := newCounterShards(t, understudytest.ServerOptions(grpc.ChainStreamInterceptor(
			func(srv any, ss grpc.ServerStream, _ *grpc.StreamServerInfo, next grpc.StreamHandler) error {
				return next(srv, countingStream{ss, &received})
			})))

		for _, conn := range []*grpc.ClientConn{dialBackup(near), service.Dial("library")} {
			for _, method := range []string{incrementEach, readEach} {
				stream := open(t, conn, method)
				exchange(stream, farCounter)
				exchange(stream, farCounter)
				_ = stream.CloseSend()
				if _, err := testservice.Receive(stream); !errors.Is(err, io.EOF) {
					t.Fatal(err)
				}
				expect(t, fmt.Sprint(received.Swap(0)), "2")
			}
		}
	})
}

func TestSilentStreamsAreChargedAndDrained(t *testing.T) {
	run(t, func(t *testing.T) {
		c := understudytest.New(t, 3, registerCounters, understudytest.Tables(counterRows),
			understudytest.ReplicaOptions(append(counterOptions(), replica.WithMemoryLimit(64<<20))...))
		conn := c.DialStock("stock", []int{1})

		const streams = 100
		outcomes := make(chan string, streams)
		for range streams {
			stream := open(t, conn, readEach, "padding", strings.Repeat("x", 200<<10))
			go func() { outcomes <- outcome(testservice.Receive(stream)) }()
		}
		expect(t, <-outcomes, "ResourceExhausted")

		time.Sleep(time.Second)
		c.Stop(1)
		last := ""
		for range streams - 1 {
			last = <-outcomes
		}
		expect(t, last, "Unavailable")
	})
}

func TestLongPollEndsWithEmptyReply(t *testing.T) {
	forEachClient(t, func(t *testing.T, conn *grpc.ClientConn, _ *understudytest.Cluster) {
		name := wrapperspb.String(farCounter)
		for _, method := range []string{claim, poll} { // poll would see a write of claim
			began := time.Now()
			reply := wrapperspb.String("stale")
			err := conn.Invoke(withMetadata(key, "k"), method, name, reply)
			if waited := time.Since(began); err != nil || reply.Value != "" || waited < 5*time.Second {
				t.Errorf("%s returned %q, %v after %v; want an empty reply after 5 s", method, reply.Value, err, waited)
			}
		}

		expect(t, invoke(t.Context(), conn, increment, name), "+")
		expect(t, invoke(withMetadata(key, "k"), conn, claim, name), "+") // the key is not used up
	})
}

// A gateway passes a trailer to its own client, whose gRPC fails a call if the details in the
// trailer contradict the status.
func TestEmptyReplyHasNoStatusDetails(t *testing.T) {
	forEachClient(t, func(t *testing.T, conn *grpc.ClientConn, _ *understudytest.Cluster) {
		for _, method := range []string{claim, poll} {
			var trailer metadata.MD
			expect(t, invoke(t.Context(), conn, method, wrapperspb.String(farCounter), grpc.Trailer(&trailer)), "")
			if details := trailer.Get("grpc-status-details-bin"); len(details) > 0 {
				t.Errorf("%s has succeeded, but its trailer has the details %q", method, details)
			}
		}
	})
}

func TestOutageEndsStreamWithUnavailable(t *testing.T) {
	for _, method := range []string{incrementEach, readEach, incrementOnce} {
		for name, opensFirst := range map[string]bool{"open": true, "new": false} {
			t.Run(method+"/"+name, func(t *testing.T) {
				run(t, func(t *testing.T) {
					_, near, far := newCounterShards(t)
					conn := dialBackup(near)
					stream := open(t, conn, method)
					if !opensFirst {
						far.PowerCut(0, 1, 2)
					}
					_ = testservice.Send(stream, farCounter)
					if method == incrementOnce {
						_ = stream.CloseSend()
					}
					if opensFirst {
						time.Sleep(time.Second)
						far.PowerCut(0, 1, 2)
					}

					var err error
					for err == nil {
						_, err = testservice.Receive(stream)
					}
					expectStatus(t, err, codes.Unavailable, "")
				})
			})
		}
	}
}

// The stream has executed a message, but has sent nothing, so gRPC has not committed to it.
func TestRetryPolicyDoesNotRepeatExecutedStream(t *testing.T) {
	for name, interrupt := range map[string]func(near, far *understudytest.Cluster){
		"outage": func(_, far *understudytest.Cluster) { far.PowerCut(0, 1, 2) },
		"drain":  func(near, _ *understudytest.Cluster) { near.Stop(1) },
	} {
		t.Run(name, func(t *testing.T) {
			run(t, func(t *testing.T) {
				var opened atomic.Int64
				_, near, far := newCounterShards(t, understudytest.ServerOptions(grpc.ChainStreamInterceptor(
					func(srv any, ss grpc.ServerStream, _ *grpc.StreamServerInfo, next grpc.StreamHandler) error {
						opened.Add(1)
						return next(srv, ss)
					})))
				ctx, cancel := context.WithCancel(t.Context())
				defer time.AfterFunc(time.Minute, cancel).Stop()
				stream, err := near.DialStock("stock", []int{1, 2}, withRetries).NewStream(ctx,
					&grpc.StreamDesc{ClientStreams: true, ServerStreams: true}, upload)
				if err != nil {
					t.Fatal(err)
				}
				_ = testservice.Send(stream, farCounter)
				time.Sleep(time.Second)

				interrupt(near, far)
				expect(t, outcome(testservice.Receive(stream)), "Unavailable")
				expect(t, fmt.Sprint(opened.Load(), " attempt"), "1 attempt")
			})
		})
	}
}

// An entry replica that dies sends no header, so gRPC retries the stream.
func TestIdempotencyKeyStopsRetryOfStreamWhoseReplicaDied(t *testing.T) {
	run(t, func(t *testing.T) {
		_, near, _ := newCounterShards(t)
		conn := near.DialStock("stock", []int{1, 2}, withRetries)
		stream := open(t, conn, upload, key, "k")
		_ = testservice.Send(stream, farCounter)
		time.Sleep(time.Second)

		near.Kill(1)
		expect(t, outcome(testservice.Receive(stream)), "Aborted")
		expect(t, invoke(t.Context(), conn, poll, wrapperspb.String(farCounter)), "+")
	})
}

func TestRollingUpgradeAddsTemplate(t *testing.T) {
	run(t, func(t *testing.T) {
		release := func(version string, opts ...replica.Option) understudytest.Release {
			return understudytest.Release{Version: version, Register: registerCounters,
				Tables: []understudy.Declaration{counterRows}, Options: opts}
		}
		c := release("1").Start(t, 3)
		conn := c.Dial("library")
		expect(t, invoke(t.Context(), conn, increment, wrapperspb.String(farCounter)), "+")

		if err := c.Deploy(release("2", replica.WithKey(increment, "value:"+counterTemplate))); err != nil {
			t.Fatal(err)
		}
		expect(t, invoke(t.Context(), conn, increment, wrapperspb.String(farCounter)), "++")
		err := conn.Invoke(t.Context(), increment, wrapperspb.String("c"), new(wrapperspb.StringValue))
		expectStatus(t, err, codes.InvalidArgument, "does not match the template")
	})
}
