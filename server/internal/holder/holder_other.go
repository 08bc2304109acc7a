//go:build !linux || !(amd64 || arm64)

package holder

// Start does nothing on this platform.
func Start(onGone func(error)) {}
