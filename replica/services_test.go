package replica_test

import (
	"context"
	"errors"
	"fmt"
	"io"
	"net"
	"slices"
	"strings"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"github.com/grpc-ecosystem/go-grpc-middleware/v2/interceptors/recovery"
	"github.com/grpc-ecosystem/go-grpc-middleware/v2/testing/testpb"
	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/health"
	healthpb "google.golang.org/grpc/health/grpc_health_v1"
	"google.golang.org/grpc/metadata"
	"google.golang.org/grpc/reflection"
	reflectionpb "google.golang.org/grpc/reflection/grpc_reflection_v1"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/reflect/protodesc"
	"google.golang.org/protobuf/reflect/protoregistry"
	"google.golang.org/protobuf/types/descriptorpb"

	"github.com/understudy-rpc/understudy/interceptor"
	"github.com/understudy-rpc/understudy/internal/testutil/testservice"
	"github.com/understudy-rpc/understudy/internal/turn"
	"github.com/understudy-rpc/understudy/internal/wire"
	understudyv1 "github.com/understudy-rpc/understudy/proto/understudy/v1"
	"github.com/understudy-rpc/understudy/replica"
)

// Before it registers the replica, Serve rejects and names services that bypass the Registrar and
// methods with unsupported options.
func TestServeRejectsInvalidServices(t *testing.T) {
	t.Parallel()
	for name, tt := range map[string]struct {
		register func(*replica.Replica, *grpc.Server)
		substr   []string
	}{
		"service bypasses Registrar": {
			func(_ *replica.Replica, s *grpc.Server) { testpb.RegisterTestServiceServer(s, &ping{}) },
			[]string{"service testing.testpb.v1.TestService", "Replica.Registrar", "replica.WithUnreplicated"},
		},
		"one of two services bypasses Registrar": {
			func(r *replica.Replica, s *grpc.Server) {
				testpb.RegisterTestServiceServer(testservice.UnaryOnly(r.Registrar(s)), &ping{})
				s.RegisterService(serviceWithOptions("test.Past", nil), nil)
			},
			[]string{"service test.Past", "Replica.Registrar", "replica.WithUnreplicated"},
		},
		"key": {
			func(r *replica.Replica, s *grpc.Server) {
				r.Registrar(s).RegisterService(serviceWithOptions("test.Keyed", func(o *descriptorpb.MethodOptions) {
					proto.SetExtension(o, understudyv1.E_Key, "name")
				}), nil)
			},
			[]string{"/test.Keyed/Do", "understudy.v1.key"},
		},
		"one_way": {
			func(r *replica.Replica, s *grpc.Server) {
				r.Registrar(s).RegisterService(serviceWithOptions("test.OneWay", func(o *descriptorpb.MethodOptions) {
					proto.SetExtension(o, understudyv1.E_OneWay, true)
					o.IdempotencyLevel = descriptorpb.MethodOptions_NO_SIDE_EFFECTS.Enum()
				}), nil)
			},
			[]string{"/test.OneWay/Do", "understudy.v1.one_way", "have side effects"},
		},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			synctest.Test(t, func(t *testing.T) {
				l := newServerEnv(t)
				r, lis := l.newReplica("replica0", &ping{})
				s := grpc.NewServer(interceptor.ServerOptions(r)...)
				tt.register(r, s)
				ctx, cancel := context.WithTimeout(t.Context(), time.Second)
				defer cancel()
				err := r.Serve(ctx, s, lis)
				wantErrorContains(t, "Serve", err, tt.substr...)
				if err := r.Stop(t.Context()); err != nil {
					t.Errorf("Stop: %v", err)
				}
				if view, err := l.store.Client("lab").Read(t.Context()); err != nil || len(view.Replicas) > 0 {
					t.Errorf("registered replicas = %v, %v; want none", view.Replicas, err)
				}
			})
		})
	}
}

// serviceWithOptions registers the descriptor of a service with one method that has custom options.
func serviceWithOptions(name string, set func(*descriptorpb.MethodOptions)) *grpc.ServiceDesc {
	options := &descriptorpb.MethodOptions{}
	if set != nil {
		set(options)
	}
	last := name[strings.LastIndex(name, ".")+1:]
	file, err := protodesc.NewFile(&descriptorpb.FileDescriptorProto{
		Name: proto.String(name + ".proto"), Package: proto.String("test"), Syntax: proto.String("proto3"),
		Dependency: []string{"google/protobuf/empty.proto"},
		Service: []*descriptorpb.ServiceDescriptorProto{{Name: proto.String(last),
			Method: []*descriptorpb.MethodDescriptorProto{
				{Name: proto.String("Do"), InputType: proto.String(".google.protobuf.Empty"),
					OutputType: proto.String(".google.protobuf.Empty"), Options: options},
			}}},
	}, protoregistry.GlobalFiles)
	// The file is already registered if the test runs repeatedly.
	if _, findErr := protoregistry.GlobalFiles.FindFileByPath(name + ".proto"); err == nil && findErr != nil {
		err = protoregistry.GlobalFiles.RegisterFile(file)
	}
	if err != nil {
		panic(err)
	}
	return &grpc.ServiceDesc{ServiceName: name, HandlerType: (*any)(nil),
		Methods: []grpc.MethodDesc{{MethodName: "Do"}}}
}

// Every replica serves health, reflection and WithUnreplicated services locally. They are also
// reachable through a replicated connection.
func TestUnreplicatedServicesAreServedByEachReplica(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		l := newServerEnv(t)
		var states []*ping
		for n := range 3 {
			p := &ping{}
			r, lis := l.newReplica(fmt.Sprint("replica", n), p, replica.WithUnreplicated("test.Declared"))
			s := grpc.NewServer(interceptor.ServerOptions(r)...)
			testpb.RegisterTestServiceServer(testservice.UnaryOnly(r.Registrar(s)), p)
			h := health.NewServer()
			h.SetServingStatus("ping", healthpb.HealthCheckResponse_SERVING)
			healthpb.RegisterHealthServer(s, h)
			reflection.Register(s)
			s.RegisterService(&grpc.ServiceDesc{ServiceName: "test.Declared", HandlerType: (*any)(nil)}, nil)
			l.serve(r, s, lis)
			states = append(states, p)
		}
		client := l.dial("client")
		mustSend(t, client, "first")
		conns := map[string]*grpc.ClientConn{"the group": client}
		for i := range 3 {
			conns[fmt.Sprint("replica ", i)] = dialPlain(t, l.net, fmt.Sprintf("replica%d:1", i))
		}
		for target, conn := range conns {
			resp, err := healthpb.NewHealthClient(conn).Check(t.Context(),
				&healthpb.HealthCheckRequest{Service: "ping"})
			if err != nil || resp.Status != healthpb.HealthCheckResponse_SERVING {
				t.Errorf("%s: health: %v, %v", target, resp, err)
			}
			stream, err := reflectionpb.NewServerReflectionClient(conn).ServerReflectionInfo(t.Context())
			if err != nil {
				t.Fatalf("%s: reflection: %v", target, err)
			}
			if err := stream.Send(
				&reflectionpb.ServerReflectionRequest{
					MessageRequest: &reflectionpb.ServerReflectionRequest_ListServices{}},
			); err != nil {
				t.Errorf("%s: reflection: %v", target, err)
			}
			list, err := stream.Recv()
			if err != nil {
				t.Fatalf("%s: reflection: %v", target, err)
			}
			var names []string
			for _, s := range list.GetListServicesResponse().GetService() {
				names = append(names, s.Name)
			}
			if !slices.Contains(names, testpb.TestServiceFullName) || !slices.Contains(names, "test.Declared") {
				t.Errorf("%s: reflection lists %v, want the replicated and the unreplicated service", target, names)
			}
			_ = stream.CloseSend()
			if _, err := stream.Recv(); !errors.Is(err, io.EOF) {
				t.Errorf("%s: reflection stream ended with %v, want EOF", target, err)
			}
		}
		for _, p := range states {
			wantExecutedOnce(t, p.history(), "first")
		}
	})
}

func TestPlainClientStreamIsRejected(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		c := startPings(t, nil)
		mustSend(t, c.Dial("client"), "first")
		for i := range 2 {
			ping := testpb.NewTestServiceClient(dialPlain(t, c.Network(), fmt.Sprintf("replica%d:1", i)))
			both, err := ping.PingStream(t.Context())
			if err == nil {
				_, err = both.Recv()
			}
			wantStatus(t, "the call", err, codes.FailedPrecondition, "PingStream is replicated",
				"interceptor.DialOptions()")
		}
		wantExecutedOnce(t, agreedTurns(t, c, 0, 1, 2), "first")
	})
}

// A call to a replicated method without Understudy's dial options is not executed, regardless of
// its metadata, and the error explains how to dial.
func TestPlainClientErrorExplainsHowToDial(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		c := startPings(t, nil)
		for i := range 3 {
			conn := dialPlain(t, c.Network(), fmt.Sprintf("replica%d:1", i))
			_, err := send(t.Context(), conn, "plain")
			wantStatus(t, "the call", err, codes.FailedPrecondition,
				"/testing.testpb.v1.TestService/Ping is replicated",
				"replicated://", "interceptor.DialOptions()")
			_, err = send(metadata.AppendToOutgoingContext(t.Context(), "understudy", "x"), conn, "plain")
			wantStatus(t, "the call", err, codes.FailedPrecondition, "interceptor.DialOptions()")
			_, err = send(metadata.AppendToOutgoingContext(t.Context(), wire.HeaderKey, "\xff"), conn, "plain")
			wantStatus(t, "the call", err, codes.InvalidArgument, "understudy", "header")
		}
		mustSend(t, c.Dial("client"), "replicated")
		wantExecutedOnce(t, agreedTurns(t, c, 0, 1, 2), "replicated")
	})
}

func TestServeReportsMissingServerOptions(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		l := newServerEnv(t)
		p := &ping{}
		r, lis := l.newReplica("replica0", p)
		s := grpc.NewServer()
		testpb.RegisterTestServiceServer(testservice.UnaryOnly(r.Registrar(s)), p)
		wantErrorContains(t, "Serve", r.Serve(t.Context(), s, lis), "interceptor.ServerOptions")
	})
}

func TestServeNamesMissingInterceptor(t *testing.T) {
	t.Parallel()
	for missing, option := range map[string]func(*replica.Replica) grpc.ServerOption{
		"UnaryServerInterceptor": func(r *replica.Replica) grpc.ServerOption {
			return grpc.ChainStreamInterceptor(interceptor.StreamServerInterceptor(r))
		},
		"StreamServerInterceptor": func(r *replica.Replica) grpc.ServerOption {
			return grpc.ChainUnaryInterceptor(interceptor.UnaryServerInterceptor(r))
		},
	} {
		synctest.Test(t, func(t *testing.T) {
			p := &ping{}
			r, lis := newServerEnv(t).newReplica("replica0", p)
			s := grpc.NewServer(option(r))
			testpb.RegisterTestServiceServer(testservice.UnaryOnly(r.Registrar(s)), p)
			wantErrorContains(t, "Serve", r.Serve(t.Context(), s, lis), "interceptor."+missing)
		})
	}
}

// If ServerOptions were passed to a different grpc.Server, replicated calls fail with an error that
// names the missing options.
func TestServerWithoutInterceptorsRejectsCalls(t *testing.T) {
	t.Parallel()
	for name, options := range map[string][]grpc.ServerOption{"no interceptor": nil,
		"unrelated interceptor": {grpc.ChainUnaryInterceptor(recovery.UnaryServerInterceptor())}} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			synctest.Test(t, func(t *testing.T) {
				l := newServerEnv(t)
				p := &ping{}
				r, lis := l.newReplica("replica0", p, replica.WithoutContextValues())
				_ = grpc.NewServer(interceptor.ServerOptions(r)...)
				s := grpc.NewServer(options...)
				testpb.RegisterTestServiceServer(testservice.UnaryOnly(r.Registrar(s)), p)
				l.serve(r, s, lis)
				_, err := send(t.Context(), dialPlain(t, l.net, "replica0:1"), "plain")
				wantStatus(t, "the call", err, codes.Internal, "interceptor.ServerOptions")
				_, err = send(t.Context(), l.dial("client"), "replicated")
				wantStatus(t, "the call", err, codes.Internal, "interceptor.ServerOptions")
				wantExecutedOnce(t, p.history())
			})
		})
	}
}

// Replicated interceptors run on every replica, the first one outermost.
func TestReplicatedInterceptorsRunOnAllReplicas(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		l := newServerEnv(t)
		var mu sync.Mutex
		ran := map[string][]string{}
		var states []*ping
		for n := range 3 {
			host := fmt.Sprint("replica", n)
			p := &ping{}
			inTurn := func(what string) grpc.UnaryServerInterceptor {
				return func(ctx context.Context, req any, info *grpc.UnaryServerInfo, handler grpc.UnaryHandler) (any,
					error) {
					k := turn.FromContext(ctx)
					if k == nil || info.Server != p || info.FullMethod != testpb.TestService_Ping_FullMethodName {
						t.Errorf("%s: interceptor called with unexpected turn %v, method %s or server", host, k,
							info.FullMethod)
						return handler(ctx, req)
					}
					resp, err := handler(ctx, req)
					mu.Lock()
					defer mu.Unlock()
					ran[host] = append(ran[host],
						fmt.Sprintf("%s %d %s", what, k.OrderNum(), req.(*testpb.PingRequest).Value))
					return resp, err
				}
			}
			r, lis := l.newReplica(host, p, replica.WithReplicatedUnaryInterceptor(inTurn("outer"), inTurn("inner")))
			s := grpc.NewServer(interceptor.ServerOptions(r)...)
			testpb.RegisterTestServiceServer(testservice.UnaryOnly(r.Registrar(s)), p)
			l.serve(r, s, lis)
			states = append(states, p)
		}
		conn := l.dial("client")
		mustSend(t, conn, "a")
		mustSend(t, conn, "b")
		time.Sleep(time.Second) // let the backups catch up
		mu.Lock()
		defer mu.Unlock()
		for n, p := range states {
			wantExecutedOnce(t, p.history(), "a", "b")
			got := ran[fmt.Sprint("replica", n)]
			k := p.history()[0].OrderNum
			want := []string{fmt.Sprintf("inner %d a", k), fmt.Sprintf("outer %d a", k), fmt.Sprintf("inner %d b", k+1),
				fmt.Sprintf("outer %d b", k+1)}
			if !slices.Equal(got, want) {
				t.Errorf("replica %d ran %q, want %q", n, got, want)
			}
		}
	})
}

// A failed Serve closes both listeners and the etcd client. TestMain checks for leaked goroutines.
func TestFailedServeFreesResources(t *testing.T) {
	t.Parallel()
	lis, err := net.Listen("tcp", "127.0.0.1:0")
	if err != nil {
		t.Fatal(err)
	}
	peers, err := net.Listen("tcp", "127.0.0.1:0")
	if err != nil {
		t.Fatal(err)
	}
	r, err := replica.New(t.Context(), "etcd://127.0.0.1:1/lab", replica.Stateless(), replica.WithName("replica0"),
		replica.WithPeerListener(peers, nil, nil))
	if err != nil {
		t.Fatal(err)
	}
	s := grpc.NewServer(interceptor.ServerOptions(r)...)
	testpb.RegisterTestServiceServer(s, &ping{})
	wantErrorContains(t, "Serve", r.Serve(t.Context(), s, lis), "Replica.Registrar")
	for name, l := range map[string]net.Listener{"server": lis, "peers": peers} {
		if err := l.Close(); !errors.Is(err, net.ErrClosed) {
			t.Errorf("the listener of the %s was left open", name)
		}
	}
}

// Handlers on every replica see only the allowed metadata keys. A request is rejected if its
// replicated metadata differs from the RPC metadata that interceptors see.
func TestHandlersSeeOnlyAllowedCallerMetadata(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		l := newServerEnv(t)
		var mu sync.Mutex
		var users []string
		for n := range 3 {
			p := &ping{}
			r, lis := l.newReplica(fmt.Sprint("replica", n), p, replica.WithIncomingMetadata("x-user"),
				replica.WithReplicatedUnaryInterceptor(func(ctx context.Context, req any, _ *grpc.UnaryServerInfo,
					h grpc.UnaryHandler) (any,
					error) {
					md, _ := metadata.FromIncomingContext(ctx)
					mu.Lock()
					users = append(users, fmt.Sprint(md.Get("x-user"), len(md)))
					mu.Unlock()
					return h(ctx, req)
				}))
			s := grpc.NewServer(interceptor.ServerOptions(r)...)
			testpb.RegisterTestServiceServer(testservice.UnaryOnly(r.Registrar(s)), p)
			l.serve(r, s, lis)
		}
		forge := func(ctx context.Context, method string, req, reply any, cc *grpc.ClientConn, next grpc.UnaryInvoker,
			opts ...grpc.CallOption) error {
			if md, _ := metadata.FromOutgoingContext(ctx); len(md.Get("x-forge")) > 0 {
				md.Set("x-user", "root")
				ctx = metadata.NewOutgoingContext(ctx, md)
			}
			return next(ctx, method, req, reply, cc, opts...)
		}
		ada := metadata.AppendToOutgoingContext(t.Context(), "x-user", "ada", "x-other", "1")
		client := testpb.NewTestServiceClient(l.dial("client", grpc.WithChainUnaryInterceptor(forge)))
		if _, err := client.Ping(ada, &testpb.PingRequest{Value: "a"}); err != nil {
			t.Fatal(err)
		}
		_, err := client.Ping(metadata.AppendToOutgoingContext(ada, "x-forge", "1"), &testpb.PingRequest{Value: "b"})
		if status.Code(err) != codes.PermissionDenied {
			t.Errorf("forged request: got %v, want PermissionDenied", err)
		}
		time.Sleep(time.Second) // let the backups catch up
		mu.Lock()
		defer mu.Unlock()
		if want := []string{"[ada] 1", "[ada] 1", "[ada] 1"}; !slices.Equal(users, want) {
			t.Errorf("handlers read %q, want %q", users, want)
		}
	})
}
