//go:build !unix

package process

import "os/exec"

// exitWithParent does nothing on this platform. The child exits when its stdin closes.
func exitWithParent(*exec.Cmd) {}
