package differential

import (
	"context"
	"net/netip"
	"slices"
	"strings"
	"sync"
	"time"

	pv "buf.build/go/protovalidate"
	middleware "github.com/grpc-ecosystem/go-grpc-middleware/v2"
	"github.com/grpc-ecosystem/go-grpc-middleware/v2/interceptors"
	"github.com/grpc-ecosystem/go-grpc-middleware/v2/interceptors/auth"
	"github.com/grpc-ecosystem/go-grpc-middleware/v2/interceptors/logging"
	"github.com/grpc-ecosystem/go-grpc-middleware/v2/interceptors/protovalidate"
	"github.com/grpc-ecosystem/go-grpc-middleware/v2/interceptors/ratelimit"
	"github.com/grpc-ecosystem/go-grpc-middleware/v2/interceptors/realip"
	"github.com/grpc-ecosystem/go-grpc-middleware/v2/interceptors/recovery"
	"github.com/grpc-ecosystem/go-grpc-middleware/v2/interceptors/retry"
	"github.com/grpc-ecosystem/go-grpc-middleware/v2/interceptors/selector"
	"github.com/grpc-ecosystem/go-grpc-middleware/v2/interceptors/timeout"
	"github.com/grpc-ecosystem/go-grpc-middleware/v2/interceptors/validator"
	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/encoding/gzip"
	"google.golang.org/grpc/metadata"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/proto"
)

type serverInterceptor struct {
	unary  grpc.UnaryServerInterceptor
	stream grpc.StreamServerInterceptor
}

// serverInterceptors has each server interceptor of go-grpc-middleware, and some that users
// commonly write. The replicas of a group share one instance.
var serverInterceptors = map[string]func() serverInterceptor{
	"auth": func() serverInterceptor {
		return serverInterceptor{auth.UnaryServerInterceptor(authenticate), auth.StreamServerInterceptor(authenticate)}
	},
	"logging": func() serverInterceptor {
		return serverInterceptor{
			logging.UnaryServerInterceptor(discard, logEverything),
			logging.StreamServerInterceptor(discard, logEverything),
		}
	},
	"protovalidate": func() serverInterceptor {
		return serverInterceptor{
			protovalidate.UnaryServerInterceptor(rules{}),
			protovalidate.StreamServerInterceptor(rules{}),
		}
	},
	"ratelimit": func() serverInterceptor {
		return serverInterceptor{
			ratelimit.UnaryServerInterceptor(limiter{}),
			ratelimit.StreamServerInterceptor(limiter{}),
		}
	},
	"realip": func() serverInterceptor {
		proxies := []netip.Prefix{netip.MustParsePrefix("127.0.0.0/8")}
		headers := []string{realip.XForwardedFor}
		return serverInterceptor{
			realip.UnaryServerInterceptor(proxies, headers),
			realip.StreamServerInterceptor(proxies, headers),
		}
	},
	"recovery": func() serverInterceptor {
		internal := recovery.WithRecoveryHandlerContext(describePanic)
		return serverInterceptor{recovery.UnaryServerInterceptor(internal), recovery.StreamServerInterceptor(internal)}
	},
	"validator": func() serverInterceptor {
		return serverInterceptor{validator.UnaryServerInterceptor(), validator.StreamServerInterceptor()}
	},

	"metadata": func() serverInterceptor {
		md := metadata.Pairs("x-interceptor", "1")
		return before(func(ctx context.Context) error {
			if err := grpc.SetHeader(ctx, md); err != nil {
				return err
			}
			return grpc.SetTrailer(ctx, md)
		})
	},
	"maintenance": func() serverInterceptor {
		return before(func(ctx context.Context) error {
			if _, err := authenticate(ctx); err != nil {
				return status.Error(codes.Unavailable, scriptPrefix+"try again later")
			}
			return nil
		})
	},
	"compress": func() serverInterceptor {
		return before(func(ctx context.Context) error {
			_ = grpc.SetSendCompressor(ctx, gzip.Name) // see noCompressor
			return nil
		})
	},
	"single-use token": func() serverInterceptor {
		var used sync.Map
		return before(func(ctx context.Context) error {
			token := metadata.ValueFromIncomingContext(ctx, tokenHeader)[0]
			if _, repeated := used.LoadOrStore(token, true); repeated {
				return status.Error(codes.Unauthenticated, scriptPrefix+"the token was already used")
			}
			return nil
		})
	},
	"rewrite": func() serverInterceptor {
		return serverInterceptor{
			unary: after(func(reply *message) any { return rewrite(reply) }),
			stream: func(srv any, ss grpc.ServerStream, _ *grpc.StreamServerInfo, next grpc.StreamHandler) error {
				return next(srv, rewritingStream{middleware.WrapServerStream(ss)})
			},
		}
	},
	"nil reply": func() serverInterceptor {
		return serverInterceptor{
			unary:  after(func(*message) any { return nil }),
			stream: passStream,
		}
	},
}

// serverOptions returns the script's limits and interceptors.
func (s Script) serverOptions() []grpc.ServerOption {
	var opts []grpc.ServerOption
	if s.MaxRecv > 0 {
		opts = append(opts, grpc.MaxRecvMsgSize(s.MaxRecv))
	}
	if s.MaxSend > 0 {
		opts = append(opts, grpc.MaxSendMsgSize(s.MaxSend))
	}
	if s.hasCredentials() {
		check := before(checkTokens).scripted()
		opts = append(opts, grpc.ChainUnaryInterceptor(check.unary), grpc.ChainStreamInterceptor(check.stream))
	}
	for i, name := range s.ServerInterceptors {
		named := s.newInterceptor(name).scripted()
		if i == 0 && s.OuterServer {
			opts = append(opts, grpc.UnaryInterceptor(named.unary), grpc.StreamInterceptor(named.stream))
		} else {
			opts = append(opts, grpc.ChainUnaryInterceptor(named.unary), grpc.ChainStreamInterceptor(named.stream))
		}
	}
	return opts
}

// newInterceptor returns the interceptor for a name in s.ServerInterceptors.
func (s Script) newInterceptor(name string) serverInterceptor {
	switch {
	case name == generatedInterceptor:
		return s.programInterceptor()
	case name == authzInterceptor:
		return newAuthz()
	case slices.Contains(linkNames, name):
		return links[name]
	}
	return serverInterceptors[name]()
}

// scripted restricts i to the methods of the script.
func (i serverInterceptor) scripted() serverInterceptor {
	return serverInterceptor{
		selector.UnaryServerInterceptor(i.unary, scriptedMethods),
		selector.StreamServerInterceptor(i.stream, scriptedMethods),
	}
}

var scriptedMethods = selector.MatchFunc(func(_ context.Context, c interceptors.CallMeta) bool {
	return c.Service == serviceName && c.FullMethod() != echoMethod
})

// before returns interceptors that call f, and then the handler unless f has failed.
func before(f func(context.Context) error) serverInterceptor {
	return serverInterceptor{
		unary: func(ctx context.Context, request any, _ *grpc.UnaryServerInfo, next grpc.UnaryHandler) (any, error) {
			if err := f(ctx); err != nil {
				return nil, err
			}
			return next(ctx, request)
		},
		stream: func(srv any, ss grpc.ServerStream, _ *grpc.StreamServerInfo, next grpc.StreamHandler) error {
			if err := f(ss.Context()); err != nil {
				return err
			}
			return next(srv, ss)
		},
	}
}

// after returns an interceptor that replaces each successful reply by the result of f.
func after(f func(*message) any) grpc.UnaryServerInterceptor {
	return func(ctx context.Context, request any, _ *grpc.UnaryServerInfo, next grpc.UnaryHandler) (any, error) {
		reply, err := next(ctx, request)
		if m, ok := reply.(*message); ok && err == nil {
			return f(m), nil
		}
		return reply, err
	}
}

func rewrite(m *message) *message {
	m = proto.CloneOf(m)
	m.Rewritten = true
	return m
}

type rewritingStream struct{ grpc.ServerStream }

func (s rewritingStream) SendMsg(v any) error {
	if m, ok := v.(*message); ok {
		v = rewrite(m)
	}
	return s.ServerStream.SendMsg(v)
}

type userKey struct{}

func authenticate(ctx context.Context) (context.Context, error) {
	token := strings.Join(metadata.ValueFromIncomingContext(ctx, passwordHeader), ",")
	if token != "good" {
		return nil, status.Error(codes.Unauthenticated, scriptPrefix+"bad token")
	}
	return context.WithValue(ctx, userKey{}, token), nil
}

// limiter rejects the calls that have a bad token.
type limiter struct{}

func (limiter) Limit(ctx context.Context) error {
	_, err := authenticate(ctx)
	return err
}

// rules is a protovalidate.Validator that needs no annotations in the .proto file.
type rules struct{}

func (rules) Validate(m proto.Message, _ ...pv.ValidationOption) error {
	if m, ok := m.(*message); ok && m.GetInvalid() {
		return new(pv.ValidationError)
	}
	return nil
}

var (
	discard       = logging.LoggerFunc(func(context.Context, logging.Level, string, ...any) {})
	logEverything = logging.WithLogOnEvents(
		logging.StartCall, logging.PayloadReceived, logging.PayloadSent, logging.FinishCall)
)

type clientInterceptor struct {
	unary  grpc.UnaryClientInterceptor
	stream grpc.StreamClientInterceptor // may be nil
}

// retriedCode is the only code after which the interceptor "retry" makes another call.
const retriedCode = codes.Aborted

var retryOptions = []retry.CallOption{
	retry.WithMax(2), retry.WithCodes(retriedCode), retry.WithBackoff(retry.BackoffLinear(time.Millisecond)),
}

// clientInterceptors has each client interceptor of go-grpc-middleware.
var clientInterceptors = map[string]clientInterceptor{
	"logging": {
		logging.UnaryClientInterceptor(discard, logEverything),
		logging.StreamClientInterceptor(discard, logEverything),
	},
	"ratelimit": {ratelimit.UnaryClientInterceptor(unlimited{}), ratelimit.StreamClientInterceptor(unlimited{})},
	"retry":     {retry.UnaryClientInterceptor(retryOptions...), retry.StreamClientInterceptor(retryOptions...)},
	"selector": {
		selector.UnaryClientInterceptor(logging.UnaryClientInterceptor(discard), scriptedMethods),
		selector.StreamClientInterceptor(logging.StreamClientInterceptor(discard), scriptedMethods),
	},
	"timeout":   {unary: timeout.UnaryClientInterceptor(time.Hour)},
	"validator": {unary: validator.UnaryClientInterceptor()},
}

type unlimited struct{}

func (unlimited) Limit(context.Context) error { return nil }

// dialOptions returns the script's credentials and client interceptors. They follow the library's
// options.
func (s Script) dialOptions() []grpc.DialOption {
	return append(s.credentialOptions(), s.clientInterceptorOptions()...)
}

func (s Script) clientInterceptorOptions() []grpc.DialOption {
	interceptor, ok := clientInterceptors[s.ClientInterceptor]
	switch {
	case !ok:
		return nil
	case s.InnerClient && interceptor.stream == nil:
		return []grpc.DialOption{grpc.WithChainUnaryInterceptor(interceptor.unary)}
	case s.InnerClient:
		return []grpc.DialOption{
			grpc.WithChainUnaryInterceptor(interceptor.unary), grpc.WithChainStreamInterceptor(interceptor.stream),
		}
	}
	return []grpc.DialOption{
		grpc.WithUnaryInterceptor(interceptor.unary), grpc.WithStreamInterceptor(interceptor.stream),
	}
}
