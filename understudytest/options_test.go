package understudytest_test

import (
	"context"
	"errors"
	"sync"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/health"
	healthpb "google.golang.org/grpc/health/grpc_health_v1"
	"google.golang.org/protobuf/types/known/wrapperspb"

	"github.com/understudy-rpc/understudy"
	"github.com/understudy-rpc/understudy/election"
	"github.com/understudy-rpc/understudy/replica"
	"github.com/understudy-rpc/understudy/transport"
	"github.com/understudy-rpc/understudy/understudytest"
)

func TestRepeatedOptionsAddUp(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		var used sync.Map
		options := func(n string, h *health.Server) []understudytest.Option {
			intercept := func(ctx context.Context, in any, _ *grpc.UnaryServerInfo, f grpc.UnaryHandler) (any, error) {
				used.Store("ServerOptions "+n, true)
				return f(ctx, in)
			}
			return []understudytest.Option{
				understudytest.ServerOptions(grpc.ChainUnaryInterceptor(intercept)),
				understudytest.ReplicaOptions(replica.WithoutContextValues()),
				understudytest.ReplicaOptions(replica.WithCompatibleVersions("0", n), replica.WithHealthServer(h)),
				understudytest.EachReplica(func(string) []replica.Option {
					used.Store("EachReplica "+n, true)
					return nil
				}),
				understudytest.WrapElection(func(_ string, e election.Election) election.Election {
					used.Store("WrapElection "+n, true)
					return e
				}),
			}
		}

		probes := health.NewServer()
		opts := append(options("1", probes), options("2", health.NewServer())...)
		opts = append(opts, understudytest.ClientOptions(transport.WithPrincipal(func(context.Context) string {
			used.Store("ClientOptions", true)
			return ""
		})), understudytest.ClientOptions(transport.WithFanOut()))

		c := understudytest.New(t, 1, registerCounter, opts...)
		if _, err := add(t.Context(), c.Dial("client"), "x"); err != nil {
			t.Fatal(err)
		}
		time.Sleep(time.Second)

		for _, name := range []string{"ServerOptions 1", "ServerOptions 2", "EachReplica 1", "EachReplica 2",
			"WrapElection 1", "WrapElection 2", "ClientOptions"} {
			if _, ok := used.Load(name); !ok {
				t.Errorf("%s had no effect", name)
			}
		}
		if got := c.View().Versions; got != ",0,1,2" {
			t.Errorf("the versions are %q, want those of both options", got)
		}
		if _, err := probes.Check(t.Context(), &healthpb.HealthCheckRequest{Service: "test.Counter"}); err != nil {
			t.Errorf("the first health server: %v", err)
		}
	})
}

func TestRepeatedTablesAddUp(t *testing.T) {
	first := understudy.NewTable[*wrapperspb.StringValue]("first")
	shared := understudy.NewTable[*wrapperspb.StringValue]("shared")
	synctest.Test(t, func(t *testing.T) {
		// New fails if the index lacks its table, or if a table is declared twice.
		understudytest.New(t, 1, func(grpc.ServiceRegistrar) {}, understudytest.Tables(first, shared),
			understudytest.Tables(shared, understudy.NewIndex(first, 0, "value")))
	})
}

func TestRepeatedSessionAuthNeedsEveryCheck(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		var denying atomic.Int32
		check := func(n int32) replica.Option {
			return replica.WithSessionAuth(func(context.Context) error {
				if denying.Load() == n {
					return errors.New("denied")
				}
				return nil
			})
		}

		c := understudytest.New(t, 1, registerCounter, understudytest.ReplicaOptions(check(1), check(2)))
		for n := range int32(3) {
			denying.Store(n)
			if _, err := add(t.Context(), c.Dial("client"), "x"); (err == nil) != (n == 0) {
				t.Errorf("while check %d denies, the call returned %v", n, err)
			}
		}
	})
}
