//go:build !unix

package process

import "os/exec"

// exitWithParent: here the end of its stdin tells a process.
func exitWithParent(*exec.Cmd) {}
