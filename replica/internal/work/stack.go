package work

import (
	"reflect"
	"runtime"
)

// IsOnStack reports whether the calling goroutine is inside a call of the function fn. During a
// panic, that includes the calls that the panic is unwinding. It is slow, and so only for panics.
func IsOnStack(fn any) bool {
	pcs := make([]uintptr, 64)
	n := runtime.Callers(0, pcs)
	for n == len(pcs) {
		pcs = make([]uintptr, 2*n)
		n = runtime.Callers(0, pcs)
	}

	name := runtime.FuncForPC(reflect.ValueOf(fn).Pointer()).Name()
	frames := runtime.CallersFrames(pcs[:n])
	for {
		frame, hasMore := frames.Next()
		if frame.Function == name || !hasMore {
			return frame.Function == name
		}
	}
}
