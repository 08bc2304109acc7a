package stock

import (
	"context"
	"fmt"
	"io"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/metadata"

	"github.com/understudy-rpc/understudy/internal/testutil/fakeload"
	"github.com/understudy-rpc/understudy/internal/testutil/testservice"
	"github.com/understudy-rpc/understudy/understudytest"
)

// restartWith restarts a backup. It and all replicas that start later have the added options.
func restartWith(c *understudytest.Cluster, backup int, added ...understudytest.Option) {
	for _, apply := range added {
		apply(c)
	}
	c.Stop(backup)
	c.Start(backup)
	c.AwaitInSync(3)
}

func handOver(t *testing.T, c *understudytest.Cluster, to string) {
	t.Helper()
	if err := c.Replica(c.Primary()).Handover(t.Context(), to); err != nil {
		t.Fatal(err)
	}
}

func TestEntryInterceptsReadsIfThePrimaryHasNoInterceptor(t *testing.T) {
	unary := grpc.ChainUnaryInterceptor(authenticateUnary)
	stream := grpc.ChainStreamInterceptor(authenticateStream)
	for name, tc := range map[string]struct {
		primary, added        []grpc.ServerOption
		wantUnary, wantStream string
	}{
		"none":        {nil, []grpc.ServerOption{unary, stream}, "0/ada/", "0/ada/"},
		"only unary":  {[]grpc.ServerOption{unary}, []grpc.ServerOption{stream}, "0/ada/ada", "0/ada/"},
		"only stream": {[]grpc.ServerOption{stream}, []grpc.ServerOption{unary}, "0/ada/", "0/ada/ada"},
	} {
		t.Run(name, func(t *testing.T) {
			run(t, func(t *testing.T) {
				c := newBareLedgers(t, understudytest.ServerOptions(tc.primary...), understudytest.Load(fakeload.Busy))
				restartWith(c, 1, understudytest.ServerOptions(tc.added...))
				conn := c.DialStock("client", []int{1})

				for range 3 { // later calls are multiplexed
					expectReads(t, conn, "Unauthenticated", "user", "mallory")
					expect(t, call(conn, "Count", "", "user", "ada"), tc.wantUnary)
					expect(t, exchange(open(t, conn, "/stock.Ledger/CountEach", "user", "ada"), ""), tc.wantStream)
				}

				handOver(t, c, "replica1")
				expectReads(t, conn, "0/ada/ada", "user", "ada")
			})
		})
	}
}

// requestRecorder is a stream whose interceptor lists the requests in a trailer.
type requestRecorder struct{ grpc.ServerStream }

func (s requestRecorder) RecvMsg(m any) error {
	err := s.ServerStream.RecvMsg(m)
	if err == nil {
		s.SetTrailer(metadata.Pairs("seen", m.(text).Value))
	}
	return err
}

// The entry replica has forwarded some requests before it learns that it must intercept them.
func TestEntryInterceptsEachRequestOfAStreamOnce(t *testing.T) {
	run(t, func(t *testing.T) {
		record := func(srv any, ss grpc.ServerStream, _ *grpc.StreamServerInfo, next grpc.StreamHandler) error {
			if err := ss.SetHeader(metadata.Pairs("checked", "yes")); err != nil {
				return err
			}
			return next(srv, requestRecorder{ss})
		}
		c := newBareLedgers(t)
		restartWith(c, 1, understudytest.ServerOptions(grpc.ChainStreamInterceptor(record)))
		conn := c.DialStock("client", []int{1})

		for _, pause := range []time.Duration{0, 100 * time.Microsecond, time.Second} {
			stream := open(t, conn, "/stock.Ledger/CountEach")
			for _, request := range []string{"a", "b", "c"} {
				_ = testservice.Send(stream, request) // Receive returns the status
				time.Sleep(pause)
			}
			_ = stream.CloseSend() // never fails

			for range 3 {
				expect(t, outcome(testservice.Receive(stream)), "0//")
			}
			_, err := testservice.Receive(stream)
			expect(t, fmt.Sprint(err), io.EOF.Error())

			header, _ := stream.Header() // Receive has returned any error
			expect(t, strings.Join(header["checked"], ""), "yes")
			expect(t, strings.Join(stream.Trailer()["seen"], ""), "abc")
		}
	})
}

func TestStreamEndsIfTheNextPrimaryDiffersInItsInterceptors(t *testing.T) {
	run(t, func(t *testing.T) {
		c := newBareLedgers(t)
		restartWith(c, 1, withAuthentication)
		restartWith(c, 2)
		conn := c.DialStock("client", []int{1})

		// The handler at replica 2 would lack the user. At replica 0 no interceptor would run.
		for _, step := range []struct{ before, next string }{{"0/ada/", "replica2"}, {"0/ada/ada", "replica0"}} {
			stream := open(t, conn, "/stock.Ledger/CountEach", "user", "ada")
			expect(t, exchange(stream, ""), step.before)
			handOver(t, c, step.next)
			expect(t, exchange(stream, ""), "Unavailable")
		}
	})
}

func TestUnaryReadFollowsAHandoverToAPrimaryWithInterceptors(t *testing.T) {
	run(t, func(t *testing.T) {
		var runs atomic.Int32
		delayFirst := func(context.Context) error {
			if runs.Add(1) == 1 {
				time.Sleep(time.Second)
			}
			return nil
		}
		c := newBareLedgers(t)
		restartWith(c, 1, understudytest.ServerOptions(checkThenAuthenticate(delayFirst)...))
		restartWith(c, 2)
		conn := c.DialStock("client", []int{1})

		result := async(func() string { return call(conn, "Count", "", "user", "ada") })
		time.Sleep(500 * time.Millisecond)
		handOver(t, c, "replica2")
		expect(t, <-result, "0/ada/ada")
	})
}
