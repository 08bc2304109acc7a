//go:build !linux

package clock

var system = Monotonic()

// System returns Go's monotonic clock. All results in a process have the same origin.
func System() Clock { return system }
