//go:build !linux

package clock

// System returns Go's monotonic clock.
func System() Clock { return Monotonic() }
