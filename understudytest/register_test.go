package understudytest_test

import (
	"context"
	"fmt"
	"strings"
	"testing"
	"testing/synctest"

	"google.golang.org/grpc"

	"github.com/understudy-rpc/understudy"
	"github.com/understudy-rpc/understudy/replica"
	"github.com/understudy-rpc/understudy/understudytest"
)

// fatalPanics turns a fatal error of a test into a panic with its message.
type fatalPanics struct{ testing.TB }

func (fatalPanics) Fatal(args ...any)                 { panic(fmt.Sprint(args...)) }
func (fatalPanics) Fatalf(format string, args ...any) { panic(fmt.Sprintf(format, args...)) }

func wantPanic(t *testing.T, want string, f func()) {
	t.Helper()
	defer func() {
		t.Helper()
		if got := fmt.Sprint(recover()); !strings.Contains(got, want) {
			t.Errorf("got panic %q, want one that contains %q", got, want)
		}
	}()
	f()
}

func TestRegisterAcceptsBothFormsAndNamedTypes(t *testing.T) {
	type plain func(grpc.ServiceRegistrar)
	type withState func(grpc.ServiceRegistrar) replica.Snapshotter
	calls := 0
	register := func(grpc.ServiceRegistrar) { calls++ }
	registerState := func(grpc.ServiceRegistrar) replica.Snapshotter {
		calls++
		return nil
	}
	checkRegisterIsCalled(t, register, &calls)
	checkRegisterIsCalled(t, plain(register), &calls)
	checkRegisterIsCalled(t, registerState, &calls)
	checkRegisterIsCalled(t, withState(registerState), &calls)
}

func checkRegisterIsCalled[R understudytest.Register](t *testing.T, f R, calls *int) {
	synctest.Test(t, func(t *testing.T) {
		*calls = 0
		understudytest.New(t, 2, f, understudytest.Tables(pages))
		understudytest.NewUnit(t, f, understudytest.Tables(pages))
		if *calls != 3 {
			t.Errorf("%T was called %d times, want once for each of two replicas and once for the unit", f, *calls)
		}
	})
}

func TestInvalidRegisterFailsTheTest(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		const want = "pass a func(grpc.ServiceRegistrar)"
		var f func(grpc.ServiceRegistrar)
		wantPanic(t, want, func() { understudytest.New(fatalPanics{t}, 1, f, understudytest.Tables(pages)) })
		wantPanic(t, want, func() { understudytest.NewUnit(fatalPanics{t}, f, understudytest.Tables(pages)) })
		wantPanic(t, want, func() { understudytest.Release{}.Start(fatalPanics{t}, 1) })

		both := understudytest.Release{
			Register:      func(grpc.ServiceRegistrar) {},
			RegisterState: func(grpc.ServiceRegistrar) replica.Snapshotter { return nil },
		}
		wantPanic(t, "set only one", func() { both.Start(fatalPanics{t}, 1) })
	})
}

func TestServiceWithoutDeclaredStateFailsTheTest(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		wantPanic(t, "pass the option Tables", func() {
			understudytest.New(fatalPanics{t}, 1, func(grpc.ServiceRegistrar) {})
		})
	})
}

func TestRegisterTimersRejectsServiceWithTables(t *testing.T) {
	handler := understudy.NewTimer("tick").Handle(func(context.Context, understudy.Path) error { return nil })
	synctest.Test(t, func(t *testing.T) {
		register := func(s grpc.ServiceRegistrar) {
			wantPanic(t, "to replica.Tables", func() { replica.RegisterTimers(s, handler) })
		}
		understudytest.New(t, 1, register, understudytest.Tables(pages))
		understudytest.NewUnit(t, register, understudytest.Tables(pages))
	})
}
