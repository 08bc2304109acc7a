package understudytest

import (
	"reflect"
	"testing"

	"google.golang.org/grpc"

	"github.com/understudy-rpc/understudy/replica"
)

// Register is a function that registers a service. It runs whenever a replica starts. Usually it is
// the function that the program passes to server.Main:
//
//	func(grpc.ServiceRegistrar)
//
// [Tables], [Stateless] or [LogReplay] then declares the state. A service with its own snapshots
// (see [replica.State]) instead creates a new instance each time, and returns its state:
//
//	func(grpc.ServiceRegistrar) replica.Snapshotter
//
// Any other value fails the test.
type Register any

// registration is the common form of Register functions. It returns nil unless the service has its
// own snapshots.
type registration = func(grpc.ServiceRegistrar) replica.Snapshotter

// registerFunc converts r to the common form, and fails the test if r is not a valid [Register].
func registerFunc(t testing.TB, r Register) registration {
	t.Helper()
	if f, ok := convertFunc[registration](r); ok {
		return f
	}
	f, ok := convertFunc[func(grpc.ServiceRegistrar)](r)
	if !ok {
		t.Fatalf("understudytest: the register function is nil or has the wrong type (%T); "+
			"pass a func(grpc.ServiceRegistrar), which may return a replica.Snapshotter", r)
	}
	return func(s grpc.ServiceRegistrar) replica.Snapshotter {
		f(s)
		return nil
	}
}

// returnsState reports whether r has the form for a service with its own snapshots.
func returnsState(r Register) bool {
	_, ok := convertFunc[registration](r)
	return ok
}

// convertFunc returns r as the function type F, unless r is nil or has another signature. Unlike a
// type assertion, it accepts named function types.
func convertFunc[F any](r Register) (f F, ok bool) {
	v := reflect.ValueOf(r)
	if v.Kind() != reflect.Func || v.IsNil() || !v.CanConvert(reflect.TypeFor[F]()) {
		return f, false
	}
	return reflect.TypeAssert[F](v.Convert(reflect.TypeFor[F]()))
}
