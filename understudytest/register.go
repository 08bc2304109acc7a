package understudytest

import (
	"reflect"
	"testing"

	"google.golang.org/grpc"

	"github.com/understudy-rpc/understudy/replica"
)

// Register permits the two forms of a function that registers a service. The function runs whenever
// a replica starts. Usually it is the one that the program passes to server.Main:
//
//	func(grpc.ServiceRegistrar)
//
// [Tables], [Stateless] or [LogReplay] then declares the state. A service with its own snapshots
// (see [replica.State]) instead creates a new instance each time, and returns its state:
//
//	func(grpc.ServiceRegistrar) replica.Snapshotter
//
// A nil function fails the test.
type Register interface {
	~func(grpc.ServiceRegistrar) | ~func(grpc.ServiceRegistrar) replica.Snapshotter
}

// registration is the common form of Register functions. It returns nil unless the service has its
// own snapshots.
type registration = func(grpc.ServiceRegistrar) replica.Snapshotter

// releaseOf returns a release that has only a register function.
func releaseOf[R Register](register R) *Release {
	r := new(Release)

	// Unlike a type switch, an assignment accepts named function types.
	field := reflect.ValueOf(&r.Register)
	if reflect.TypeFor[R]().NumOut() > 0 {
		field = reflect.ValueOf(&r.RegisterState)
	}
	field.Elem().Set(reflect.ValueOf(register))
	return r
}

// registration returns the register function of r. It fails the test unless r has exactly one.
func (r *Release) registration(t testing.TB) registration {
	t.Helper()
	switch {
	case r.Register != nil && r.RegisterState != nil:
		t.Fatal("understudytest: the release has both Register and RegisterState; set only one")
	case r.RegisterState != nil:
		return r.RegisterState
	case r.Register == nil:
		t.Fatal("understudytest: the register function is nil; " +
			"pass a func(grpc.ServiceRegistrar), which may return a replica.Snapshotter")
	}

	return func(s grpc.ServiceRegistrar) replica.Snapshotter {
		r.Register(s)
		return nil
	}
}
