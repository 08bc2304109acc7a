package work

import "testing"

func outer(f func()) { f() }

func nest(depth int, f func()) {
	if depth == 0 {
		f()
		return
	}
	nest(depth-1, f)
}

func TestIsOnStack(t *testing.T) {
	if IsOnStack(outer) {
		t.Error("outer is on the stack before its call")
	}

	for _, depth := range []int{0, 1000} {
		outer(func() {
			nest(depth, func() {
				if !IsOnStack(outer) {
					t.Errorf("outer is not on the stack, %d calls below it", depth)
				}
			})
		})
	}
}
