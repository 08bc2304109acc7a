package forward

import (
	"context"
	"reflect"
	"strings"

	"google.golang.org/grpc/peer"
)

// MayHaveUserValues reports whether ctx may hold other values than those of gRPC and net/http,
// which a Reader would lack. A context cannot list its values, so the function inspects its
// ancestors. It returns true if ctx is nil or has an ancestor of an unknown type.
func MayHaveUserValues(ctx context.Context) bool {
	for v := concrete(reflect.ValueOf(ctx)); v.IsValid(); {
		switch v.Type().PkgPath() + "." + v.Type().Name() {
		case "context.backgroundCtx", "context.todoCtx":
			return false
		case "context.cancelCtx", "context.timerCtx", "os/signal.signalCtx":
			v = concrete(v.FieldByName("Context"))
		case "context.withoutCancelCtx":
			v = concrete(v.FieldByName("c"))
		case "context.valueCtx":
			if !hasServerType(concrete(v.FieldByName("key"))) {
				return true
			}
			v = concrete(v.FieldByName("Context"))
		default:
			return true
		}
	}
	return true
}

// IsFromListener reports whether gRPC has accepted the connection of p itself, so that no HTTP
// middleware has seen its RPCs. The context cannot tell, because middleware may replace it. But
// ServeHTTP receives the address as text, and wraps it in a type of gRPC.
func IsFromListener(p *peer.Peer) bool {
	return p.Addr != nil && !hasServerType(concrete(reflect.ValueOf(p.Addr)))
}

// hasServerType reports whether gRPC or net/http declares the type of v.
func hasServerType(v reflect.Value) bool {
	if !v.IsValid() {
		return false
	}
	pkg := v.Type().PkgPath()
	return pkg == "net/http" || strings.HasPrefix(pkg+"/", "google.golang.org/grpc/")
}

// concrete returns what an interface or a pointer refers to, or the zero Value if it is nil.
func concrete(v reflect.Value) reflect.Value {
	if v.Kind() == reflect.Interface {
		v = v.Elem()
	}
	return reflect.Indirect(v)
}
