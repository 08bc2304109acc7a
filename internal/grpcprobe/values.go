package grpcprobe

import (
	"context"
	"reflect"
	"strings"
)

// MayHaveUserValues reports whether ctx may hold other values than those of gRPC and net/http,
// which a forwarded read would lack. A context cannot list its values, so the function inspects its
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
			if !isServerKey(concrete(v.FieldByName("key"))) {
				return true
			}
			v = concrete(v.FieldByName("Context"))
		default:
			return true
		}
	}
	return true
}

// isServerKey reports whether a context key belongs to gRPC or net/http.
func isServerKey(key reflect.Value) bool {
	if !key.IsValid() {
		return false
	}
	pkg := key.Type().PkgPath()
	return pkg == "net/http" || strings.HasPrefix(pkg+"/", "google.golang.org/grpc/")
}

// concrete returns what an interface or a pointer refers to, or the zero Value if it is nil.
func concrete(v reflect.Value) reflect.Value {
	if v.Kind() == reflect.Interface {
		v = v.Elem()
	}
	return reflect.Indirect(v)
}
