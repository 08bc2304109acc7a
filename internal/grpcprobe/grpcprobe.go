// Package grpcprobe reaches by reflection what grpc-go does not export. If a new version of grpc-go
// renames something, the probe returns a conservative result, and a Prober also logs a warning.
// The comment of probes, in list_test.go, lists what each failure costs.
//
// Do not add a probe. Users choose the version of grpc-go, so no test can cover theirs in advance.
// Where gRPC has no API, state a limit in test/sim/differential/limits.go instead.
package grpcprobe

import (
	"context"
	"math"
	"reflect"
	"runtime"
	"slices"
	"strings"
	"sync"

	"google.golang.org/grpc"
	"google.golang.org/grpc/credentials"
	"google.golang.org/grpc/mem"
	"google.golang.org/grpc/stats"
)

// A Prober runs probes and warns of the first one that fails. It is safe for concurrent use.
type Prober struct {
	Warn func(msg string, args ...any) // as slog.Logger.Warn
	once sync.Once
}

// IsFinalInvoker reports whether invoker sends the RPC without calling another interceptor.
func (p *Prober) IsFinalInvoker(invoker grpc.UnaryInvoker) bool {
	return p.isFinal(runtime.FuncForPC(reflect.ValueOf(invoker).Pointer()).Name())
}

func (p *Prober) isFinal(function string) bool {
	name, inGRPC := strings.CutPrefix(function, "google.golang.org/grpc")
	final := name == ".invoke"
	if inGRPC && !final && !strings.Contains(name, "getChainUnaryInvoker") {
		p.warn(function, "multiplexing is disabled")
	}
	return final
}

// ClientConn returns the connection behind the resolver.ClientConn that gRPC passes to a resolver,
// or nil if it cannot be found.
func (p *Prober) ClientConn(resolverConn any) *grpc.ClientConn {
	if v := reflect.Indirect(reflect.ValueOf(resolverConn)); v.Kind() == reflect.Struct {
		for _, field := range v.Fields() {
			if field.Type() == reflect.TypeFor[*grpc.ClientConn]() {
				return (*grpc.ClientConn)(field.UnsafePointer())
			}
		}
	}
	p.warn("resolver.ClientConn", "dial options serve only one connection")
	return nil
}

// Limits are the limits of a server. A limit that cannot be read is Unknown, and so is a
// MaxHeaderListSize that was not set.
type Limits struct{ MaxConcurrentStreams, MaxSendMsgSize, MaxRecvMsgSize, MaxHeaderListSize int64 }

// Unknown is the value of a limit that cannot be read. It compares as unlimited.
const Unknown = math.MaxInt64

// ServerLimits returns the limits that s was created with.
func (p *Prober) ServerLimits(s *grpc.Server) Limits {
	return Limits{p.option(s, "maxConcurrentStreams"), p.option(s, "maxSendMessageSize"),
		p.option(s, "maxReceiveMessageSize"), p.option(s, "maxHeaderListSize")}
}

// Codec is the form in which a server holds a codec of any version.
type Codec interface {
	Marshal(v any) (mem.BufferSlice, error)
	Unmarshal(data mem.BufferSlice, v any) error
}

// ForcedCodec returns the codec that s was created with, or nil if it uses the registry.
func (p *Prober) ForcedCodec(s *grpc.Server) Codec {
	if v := field(s, "opts.codec"); v.IsValid() && v.Type().Implements(reflect.TypeFor[Codec]()) {
		c, _ := v.Interface().(Codec)
		return c
	}
	p.warn("Server.opts.codec", "grpc.ForceServerCodec is not detected")
	return nil
}

// Interceptors returns the chained interceptors of s, or nil if they cannot be read.
func (p *Prober) Interceptors(s *grpc.Server) (grpc.UnaryServerInterceptor, grpc.StreamServerInterceptor) {
	return interceptor[grpc.UnaryServerInterceptor](p, s, "unaryInt"),
		interceptor[grpc.StreamServerInterceptor](p, s, "streamInt")
}

func interceptor[T any](p *Prober, s *grpc.Server, name string) (none T) {
	if v := field(s, "opts."+name); v.IsValid() && v.Type() == reflect.TypeFor[T]() {
		return v.Interface().(T)
	}
	p.warn("Server.opts."+name, "stock clients' reads fail if they need context values, "+
		"and Serve accepts interceptors whose values a writing handler lacks")
	return none
}

// WrapStreamInterceptors replaces the chained stream interceptors of s with the result of wrap.
// gRPC has no option for that: it runs the argument of grpc.StreamInterceptor first, and accepts
// only one. The function does nothing if the chain is empty, consists of own, or cannot be found.
// Like RegisterService, it must be called before s serves.
//
// Only this function changes an object of gRPC's.
func WrapStreamInterceptors(
	s *grpc.Server, own grpc.StreamServerInterceptor,
	wrap func(grpc.StreamServerInterceptor) grpc.StreamServerInterceptor,
) {
	v := field(s, "opts.streamInt")
	if !v.IsValid() || v.Type() != reflect.TypeOf(own) || v.IsNil() || v.Pointer() == reflect.ValueOf(own).Pointer() {
		return
	}
	v.Set(reflect.ValueOf(wrap(v.Interface().(grpc.StreamServerInterceptor))))
}

// Transport describes what gRPC does for each RPC outside the interceptors, and would therefore
// omit for a multiplexed call.
type Transport struct {
	Stats []stats.Handler
	// Credentials are a client's per-RPC credentials, in the order in which gRPC applies them.
	Credentials []credentials.PerRPCCredentials
	// Obstacle names a feature that only works with RPCs, or is empty if there is none.
	Obstacle string
}

// ServerTransport returns the options of s that concern its transport.
func (p *Prober) ServerTransport(s *grpc.Server) Transport {
	return p.transport(s, "opts.statsHandlers", "opts.inTapHandle", "opts.cp")
}

// ClientTransport reads the options of conn that gRPC applies to each RPC, from gRPC's private
// fields. Multiplexed calls share one stream, so the library must apply those options to each call
// itself. The result's Obstacle names an option that it cannot apply, and that therefore prevents
// multiplexing: a legacy compressor, or a header limit below the library's own, which is
// minHeaderLimit bytes. A field that gRPC has changed prevents it too, because it may hide an
// option.
func (p *Prober) ClientTransport(conn *grpc.ClientConn, minHeaderLimit uint32) Transport {
	t := p.transport(conn, "dopts.copts.StatsHandlers", "dopts.compressorV0")

	const limitPath = "dopts.copts.MaxHeaderListSize"
	if v := field(conn, limitPath); !v.IsValid() || v.Type() != reflect.TypeFor[*uint32]() {
		return p.unknownTransport(limitPath)
	} else if limit := v.Interface().(*uint32); limit != nil && *limit < minHeaderLimit {
		t.Obstacle = "MaxHeaderListSize"
	}

	const credentialsPath = "dopts.copts.PerRPCCredentials"
	v := field(conn, credentialsPath)
	if !v.IsValid() || v.Type() != reflect.TypeOf(t.Credentials) {
		return p.unknownTransport(credentialsPath)
	}
	t.Credentials = slices.Clone(v.Interface().([]credentials.PerRPCCredentials))

	const bundlePath = "dopts.copts.CredsBundle"
	v = field(conn, bundlePath)
	if !v.IsValid() || v.Type() != reflect.TypeFor[credentials.Bundle]() {
		return p.unknownTransport(bundlePath)
	}
	if bundle, ok := v.Interface().(credentials.Bundle); ok {
		if bundled := bundle.PerRPCCredentials(); bundled != nil {
			t.Credentials = append(t.Credentials, bundled)
		}
	}
	return t
}

// transport reads the stats handlers of owner, and the fields that are obstacles if they are set.
func (p *Prober) transport(owner any, handlers string, obstacles ...string) (t Transport) {
	v := field(owner, handlers)
	if !v.IsValid() || v.Type() != reflect.TypeOf(t.Stats) {
		return p.unknownTransport(handlers)
	}
	t.Stats = v.Interface().([]stats.Handler)
	for _, path := range obstacles {
		if v := field(owner, path); !v.IsValid() {
			return p.unknownTransport(path)
		} else if !v.IsZero() {
			t.Obstacle = path[strings.LastIndex(path, ".")+1:]
		}
	}
	return t
}

func (p *Prober) unknownTransport(path string) Transport {
	p.warn(path, "multiplexing is disabled")
	return Transport{Obstacle: "an unknown version"}
}

// field returns the field at a dotted path in the struct that owner points to, or the zero Value.
func field(owner any, path string) reflect.Value {
	v := reflect.ValueOf(owner).Elem()
	for name := range strings.SplitSeq(path, ".") {
		if v.Kind() != reflect.Struct {
			return reflect.Value{}
		}
		v = v.FieldByName(name)
	}
	if !v.IsValid() {
		return v
	}
	return reflect.NewAt(v.Type(), v.Addr().UnsafePointer()).Elem()
}

// UntaggedContext returns the ancestor of a server RPC's context that has the values of the
// connection and the RPC's metadata, but nothing from stats handlers' TagRPC or from interceptors.
// That is the one to which gRPC has just added the server. It returns nil if it cannot be found.
func UntaggedContext(ctx context.Context) context.Context {
	for ctx != nil {
		v := reflect.Indirect(reflect.ValueOf(ctx))
		if v.Kind() != reflect.Struct {
			return nil
		}
		if val := v.FieldByName("val"); v.Type().PkgPath() == "context" && val.Kind() == reflect.Interface &&
			!val.IsNil() && val.Elem().Type() == reflect.TypeFor[*grpc.Server]() {
			return ctx
		}
		parent := v.FieldByName("Context")
		if !parent.IsValid() || !parent.CanInterface() {
			return nil
		}
		ctx, _ = parent.Interface().(context.Context)
	}
	return nil
}

func (p *Prober) option(s *grpc.Server, name string) int64 {
	option := field(s, "opts."+name)
	switch v := reflect.Indirect(option); {
	case option.IsValid() && !v.IsValid(): // a nil pointer
		return Unknown
	case v.CanInt():
		return v.Int()
	case v.CanUint():
		return int64(v.Uint())
	}
	p.warn("Server.opts."+name, "server limits are not checked")
	return Unknown
}

func (p *Prober) warn(name, effect string) {
	p.once.Do(func() {
		p.Warn("cannot inspect this version of grpc-go; upgrade Understudy or downgrade grpc-go",
			"grpc_version", grpc.Version, "name", name, "effect", effect)
	})
}

// IsWrapped reports whether an interceptor has wrapped a server stream, which it must do to change
// the stream's context.
func IsWrapped(stream grpc.ServerStream) bool {
	t := reflect.TypeOf(stream)
	return t.Kind() != reflect.Pointer || t.Elem().PkgPath() != reflect.TypeFor[grpc.Server]().PkgPath()
}

// SendCompressor returns the name of the compressor for the responses of a server's RPC, or "" if
// it has none or that is unknown.
func SendCompressor(rpc context.Context) string {
	if s, ok := grpc.ServerTransportStreamFromContext(rpc).(interface{ SendCompress() string }); ok {
		return s.SendCompress()
	}
	return ""
}
