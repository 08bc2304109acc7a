// Package interop runs grpc-go's interoperability tests against a replicated group.
package interop

import (
	"context"
	"fmt"
	"io"
	"maps"
	"os"
	"slices"
	"testing"
	"testing/synctest"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/grpclog"
	"google.golang.org/grpc/interop"
	testgrpc "google.golang.org/grpc/interop/grpc_testing"

	"github.com/understudy-rpc/understudy"
	"github.com/understudy-rpc/understudy/internal/testutil/testservice"
	"github.com/understudy-rpc/understudy/replica"
	"github.com/understudy-rpc/understudy/understudytest"
	"github.com/understudy-rpc/understudy/understudytest/simnet"
)

func TestMain(m *testing.M) {
	grpclog.SetLoggerV2(panicLogger{grpclog.NewLoggerV2(io.Discard, io.Discard, io.Discard)})
	os.Exit(m.Run())
}

// panicLogger panics on Fatal, which gRPC's test cases call on failure, instead of exiting.
type panicLogger struct{ grpclog.LoggerV2 }

type failure string

func (panicLogger) Fatal(args ...any)                 { panic(failure(fmt.Sprint(args...))) }
func (panicLogger) Fatalln(args ...any)               { panic(failure(fmt.Sprintln(args...))) }
func (panicLogger) Fatalf(format string, args ...any) { panic(failure(fmt.Sprintf(format, args...))) }

// stateless is a Snapshotter for a service without state.
type stateless struct{}

func (stateless) Snapshot() (func(io.Writer) error, error) {
	return func(io.Writer) error { return nil }, nil
}
func (stateless) Restore(io.Reader) error { return nil }

// server adds a server ID to gRPC's test server. All replicas use the same ID, because clients see
// the group as one server.
type server struct{ testgrpc.TestServiceServer }

func (s server) UnaryCall(ctx context.Context, req *testgrpc.SimpleRequest) (*testgrpc.SimpleResponse, error) {
	resp, err := s.TestServiceServer.UnaryCall(ctx, req)
	if err == nil && req.FillServerId {
		resp.ServerId = "the group"
	}
	return resp, err
}

func register(s grpc.ServiceRegistrar) replica.Snapshotter {
	testgrpc.RegisterTestServiceServer(s, server{interop.NewTestServer()})
	return stateless{}
}

var toClient = simnet.Link{From: "replica0", To: "client"}

// run runs a case on a new group. If k > 0, it kills the primary at its k-th message to the client.
// It returns the number of messages that the primary sent.
func run(t *testing.T, f testCase, level understudy.Level, k int) (sent int) {
	c := understudytest.New(t, 3, register, understudytest.Level(level), understudytest.ReplicaOptions(orderedStreams,
		replica.WithIncomingMetadata("x-grpc-test-echo-initial", "x-grpc-test-echo-trailing-bin")))
	if k > 0 {
		c.KillWhen(0, toClient, k, k%2 == 0)
	}
	ctx, cancel := context.WithTimeout(t.Context(), 20*time.Second) // virtual time
	defer cancel()
	defer func() {
		switch p := recover().(type) {
		case nil:
		case failure:
			t.Error(string(p))
		default:
			panic(p)
		}
		if k > 0 {
			c.Reap(0)
		}
	}()
	f(ctx, c)
	sent = c.Network().Writes()[toClient]
	if sent < k {
		t.Errorf("the primary was not killed: it sent only %d messages", sent)
	}
	return sent
}

// TestCases runs gRPC's unmodified test client and server, with and without a failover.
func TestCases(t *testing.T) {
	for _, name := range slices.Sorted(maps.Keys(cases)) {
		for _, level := range []understudy.Level{understudy.Reflected, understudy.Stable} {
			sent := 0
			t.Run(fmt.Sprintf("%s/%v/no failure", name, level), func(t *testing.T) {
				synctest.Test(t, func(t *testing.T) { sent = run(t, cases[name], level, 0) })
			})
			for _, k := range []int{1 + sent/5, 1 + 2*sent/5} {
				t.Run(fmt.Sprintf("%s/%v/primary dies at %d of %d", name, level, k, sent), func(t *testing.T) {
					t.Parallel()
					synctest.Test(t, func(t *testing.T) { run(t, cases[name], level, k) })
				})
			}
		}
	}
}

var orderedStreams = replica.WithOrdered(testservice.Streams(&testgrpc.TestService_ServiceDesc)...)
