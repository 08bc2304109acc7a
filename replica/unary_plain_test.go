package replica_test

import (
	"context"
	"errors"
	"fmt"
	"math/rand/v2"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/encoding/gzip"
	"google.golang.org/grpc/metadata"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/types/known/durationpb"
	"google.golang.org/protobuf/types/known/wrapperspb"

	"github.com/understudy-rpc/understudy/internal/wire"
	"github.com/understudy-rpc/understudy/replica"
	"github.com/understudy-rpc/understudy/transport"
	"github.com/understudy-rpc/understudy/understudytest"
)

// The replies of a burst exceed the quotas of the reply log and of the stream's queue.
func TestBurstOfLargeRepliesLosesNone(t *testing.T) {
	skipIfShort(t)
	t.Parallel()
	for _, tt := range []struct {
		way         unaryWay
		calls, size int
	}{{unaryWays[1], 50, 512 << 10}, {unaryWays[2], 400, 60 << 10}, {unaryWays[5], 50, 512 << 10}} {
		t.Run(tt.way.name, func(t *testing.T) {
			t.Parallel()
			synctest.Test(t, func(t *testing.T) {
				env := newUnaryEnv(t, sleepHook, nil, understudytest.EachReplica(func(string) []replica.Option {
					return []replica.Option{replica.WithMemoryLimit(16 << 20)}
				}))
				conn := env.dial(tt.way)
				env.warmUp(conn, unaryWrite)
				errs := make([]error, tt.calls)
				var calls sync.WaitGroup
				for i := range errs {
					calls.Go(func() {
						r := &unaryRequest{Name: fmt.Sprint(i), TypeUrl: "50ms", Number: int32(tt.size)}
						n, err := callUnary(t.Context(), conn, unaryWrite, r)
						if n != tt.size {
							errs[i] = fmt.Errorf("call %d: %d bytes, %w", i, n, err)
						}
					})
				}
				calls.Wait()
				if err := errors.Join(errs...); err != nil {
					t.Errorf("%.500v", err)
				}
				if n := env.c.Replica(0).Status().Multiplexed; int(n) < tt.calls {
					t.Errorf("%d calls were multiplexed, want all", n)
				}
				time.Sleep(2 * time.Second)
				env.wantIdle()
			})
		})
	}
}

// unaryScripts runs the steps in a request's TypeUrl. They have the form "before/handler/after",
// where the first and the last part are for an interceptor.
type unaryScripts struct {
	intercepted atomic.Int32

	mu      sync.Mutex        // guards results
	results map[string]string // by part; every replica runs the handler's
}

func (s *unaryScripts) run(ctx context.Context, r *unaryRequest, part int) error {
	parts := strings.Split(r.TypeUrl+"//", "/")
	var results []string
	var failure error
	for step := range strings.FieldsSeq(parts[part]) {
		action, field, _ := strings.Cut(step, "=")
		key, value, _ := strings.Cut(field, ",")
		md := metadata.MD{}
		if field != "" {
			md[strings.ReplaceAll(key, "INVALID", "\xff")] = []string{value}
		}
		if value == "large" {
			md[key] = []string{strings.Repeat("v", wire.ChunkSize)}
		}
		var err error
		switch action {
		case "set":
			err = grpc.SetHeader(ctx, md)
		case "send":
			err = grpc.SendHeader(ctx, md)
		case "trailer":
			err = grpc.SetTrailer(ctx, md)
		case "compress":
			err = grpc.SetSendCompressor(ctx, key)
		case "fail":
			failure = status.Error(codes.NotFound, "none")
		case "details":
			st, _ := status.New(codes.NotFound, "none").WithDetails(durationpb.New(time.Second))
			failure = st.Err()
		}
		result := fmt.Sprint(err)
		if action == "compress" {
			result = fmt.Sprint(err == nil)
		}
		results = append(results, result)
	}
	if len(results) > 0 {
		s.mu.Lock()
		defer s.mu.Unlock()
		s.results[fmt.Sprint(part, r.TypeUrl)] = fmt.Sprint(results)
	}
	return failure
}

func (s *unaryScripts) handle(ctx context.Context, r *unaryRequest) error { return s.run(ctx, r, 1) }

func (s *unaryScripts) intercept(
	ctx context.Context, req any, _ *grpc.UnaryServerInfo, next grpc.UnaryHandler,
) (any, error) {
	r := req.(*unaryRequest)
	s.intercepted.Add(1)
	if err := s.run(ctx, r, 0); err != nil {
		return nil, err
	}
	reply, err := next(ctx, req)
	if failure := s.run(ctx, r, 2); failure != nil {
		return nil, failure
	}
	if strings.HasSuffix(r.TypeUrl, "nil") {
		return nil, nil
	}
	return reply, err
}

// observe returns what the caller, the interceptor and the handler see of a call.
func (s *unaryScripts) observe(t *testing.T, conn *grpc.ClientConn, method, script string, size int32) string {
	s.intercepted.Store(0)
	s.mu.Lock()
	s.results = map[string]string{}
	s.mu.Unlock()
	var header, trailer metadata.MD
	n, err := callUnary(t.Context(), conn, method, &unaryRequest{TypeUrl: script, Number: size},
		grpc.Header(&header), grpc.Trailer(&trailer))
	time.Sleep(5 * time.Millisecond) // the backups execute the call
	s.mu.Lock()
	defer s.mu.Unlock()
	st := status.Convert(err)
	if st.Code() == codes.Internal { // the race between a malformed trailer and the message decides the rest
		return fmt.Sprint(st.Code(), s.results)
	}
	return fmt.Sprintf("%d bytes, %v with %d details, header %.30q, trailer %.30q, intercepted %d times, %v",
		n, st.Code(), len(st.Details()), map[string][]string(header), map[string][]string(trailer),
		s.intercepted.Load(), s.results)
}

func TestUnaryMetadataAndInterceptorsMatchPlainGRPC(t *testing.T) {
	t.Parallel()
	scripts := []string{
		"", "/fail", "/details", "fail", "//fail", "//nil",
		"set=a,1/set=a,2 trailer=t-bin,\x00/set=b,3 trailer=t-bin,4", "/set=a,1 fail", "/trailer=t,1 fail",
		"send=a,1 send=a,2 set=a,3//set=b,1 send", "set=a,1/send=a,2 send set=a,3 trailer=t,1/set=b,1 send",
		"/send fail", "send fail", "//send set=a,1 fail",
		"set=grpc-status,5 set=:status,1 set=te,1 trailer=grpc-message,x",
		"/set=content-type,x set=user-agent,x trailer=grpc-status,5", "/set=te,1 fail", "set=te,1 fail",
		"set=a!,é", "/set=a!,é trailer=b~,é", "set=Upper,1", "/set=Upper,1", "/set=INVALID,1", "set=INVALID,1",
		"/trailer=a,\x01", "trailer=a,\x01", "/set=,1",
		"compress=unknown", "send compress=gzip", "/send/compress=gzip",
	}
	synctest.Test(t, func(t *testing.T) {
		s := &unaryScripts{results: map[string]string{}}
		env := newUnaryEnv(t, s.handle, []grpc.ServerOption{grpc.ChainUnaryInterceptor(s.intercept)})
		plain := env.dialPlain()
		for _, way := range unaryWays {
			conn := env.dial(way)
			for _, method := range unaryMethods {
				check := func(script string, size int32) {
					want := s.observe(t, plain, method, script, size)
					env.warmUp(conn, method)
					if got := s.observe(t, conn, method, script, size); got != want {
						t.Errorf("%s, %s, %q:\n got %s\nwant %s", way.name, method, script, got, want)
					}
				}
				for _, script := range scripts {
					check(script, 1)
				}
				if method == unaryWrite {
					check("set=a,1", wire.ChunkSize+1)
					check("/trailer=a,large fail", 1)
				}
			}
		}
		time.Sleep(2 * time.Second)
		env.wantIdle()
	})
}

// An interceptor can select a compressor only on the client's own RPC. The call works in any case.
func TestInterceptorSelectsACompressorUnlessTheCallIsMultiplexedOrForwarded(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		s := &unaryScripts{results: map[string]string{}}
		env := newUnaryEnv(t, s.handle, []grpc.ServerOption{grpc.ChainUnaryInterceptor(s.intercept)})
		plain := env.dialPlain()
		for _, way := range unaryWays {
			conn := env.dial(way)
			for _, method := range unaryMethods {
				isMultiplexed := way.entry == nil && way.name != "quiet"
				isStockRead := way.entry != nil && method == unaryRead
				want := s.observe(t, plain, method, "compress=gzip", 1)
				if isMultiplexed || isStockRead {
					want = strings.Replace(want, "[true]", "[false]", 1)
				}

				env.warmUp(conn, method)
				if got := s.observe(t, conn, method, "compress=gzip", 1); got != want {
					t.Errorf("%s, %s:\n got %s\nwant %s", way.name, method, got, want)
				}
			}
		}
	})
}

// requestOfSize returns a request whose encoding has the given size. Its padding repeats pattern.
func requestOfSize(size int, pattern string) *unaryRequest {
	padding := strings.Repeat(pattern, size/len(pattern)+1)
	r := &unaryRequest{Name: "key", DefaultValue: padding[:size]}
	r.DefaultValue = padding[:2*size-proto.Size(r)]
	return r
}

// requestForReply returns a request whose reply has an encoding of the given size.
func requestForReply(size int) *unaryRequest {
	overhead := proto.Size(wrapperspb.String(strings.Repeat("x", size-8))) - (size - 8)
	return &unaryRequest{Number: int32(size - overhead)}
}

// Each call has metadata that the library's client embeds in its request.
func TestUnarySizeLimitsMatchPlainGRPC(t *testing.T) {
	skipIfShort(t)
	t.Parallel()
	const serverLimit, limit = 1 << 20, 1000
	const config = `{"methodConfig": [{"name": [{"service": "test.Unary"}], ` +
		`"maxRequestMessageBytes": 1000, "maxResponseMessageBytes": 1000}]}`
	noise := make([]byte, 4*limit)
	random := rand.New(rand.NewPCG(1, 2))
	for i := range noise {
		noise[i] = byte(random.IntN(128))
	}
	compress := grpc.UseCompressor(gzip.Name)
	type sized struct {
		request *unaryRequest
		opts    []grpc.CallOption
	}
	around := func(limit int, call func(size int) *unaryRequest, opts ...grpc.CallOption) []sized {
		return []sized{{call(limit - 1), opts}, {call(limit), opts}, {call(limit + 1), opts}}
	}
	request := func(size int) *unaryRequest { return requestOfSize(size, "x") }
	reply := requestForReply
	incompressible := []sized{{requestOfSize(2*limit, string(noise)), []grpc.CallOption{compress}}}
	for name, tt := range map[string]struct {
		server []grpc.ServerOption
		config string
		calls  [][]sized
	}{
		"call options": {calls: [][]sized{
			around(limit, request, grpc.MaxCallSendMsgSize(limit)),
			around(limit, request, grpc.MaxCallSendMsgSize(limit), compress),
			around(limit, reply, grpc.MaxCallRecvMsgSize(limit)),
			around(limit, reply, grpc.MaxCallRecvMsgSize(limit), compress),
		}},
		"service config": {config: config, calls: [][]sized{
			around(limit, request), around(limit, request, compress), incompressible,
			around(limit, reply), around(limit, reply, grpc.MaxCallRecvMsgSize(2*limit)),
		}},
		"server options": {
			server: []grpc.ServerOption{grpc.MaxRecvMsgSize(serverLimit), grpc.MaxSendMsgSize(serverLimit)},
			calls: [][]sized{
				around(serverLimit, request)[1:], around(serverLimit, request, compress)[1:],
				around(serverLimit, reply)[1:],
			}},
		"defaults": {calls: [][]sized{around(4<<20, request)[1:], around(4<<20, reply)[1:]}},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			synctest.Test(t, func(t *testing.T) {
				var dial []grpc.DialOption
				var opts []understudytest.Option
				if tt.config != "" {
					dial = append(dial, grpc.WithDefaultServiceConfig(tt.config))
					opts = append(opts, understudytest.ClientOptions(transport.WithServiceConfig(tt.config)))
				}
				s := &unaryScripts{results: map[string]string{}}
				env := newUnaryEnv(t, s.handle, append(tt.server, grpc.ChainUnaryInterceptor(s.intercept)), opts...)
				ctx := metadata.AppendToOutgoingContext(t.Context(), "user", "someone")
				observe := func(conn *grpc.ClientConn, method string, call sized) string {
					s.intercepted.Store(0)
					n, err := callUnary(ctx, conn, method, call.request, call.opts...)
					return fmt.Sprintf("%d bytes, %v, %d attempts", n, status.Code(err), s.intercepted.Load())
				}
				plain := env.dialPlain(dial...)
				var conn *grpc.ClientConn
				for _, way := range []unaryWay{unaryWays[0], unaryWays[1], unaryWays[5]} {
					if way.entry == nil {
						conn = env.dial(way)
					} else {
						conn = env.dial(way, dial...)
					}
					for _, method := range unaryMethods[:2] {
						for i, calls := range tt.calls {
							for j, call := range calls {
								want := observe(plain, method, call)
								env.warmUp(conn, method)
								if got := observe(conn, method, call); got != want {
									t.Errorf("%s, %s, call %d.%d: got %s, want %s", way.name, method, i, j, got, want)
								}
							}
						}
					}
				}
				time.Sleep(2 * time.Second)
				env.wantIdle()
			})
		})
	}
}
