//go:build unix && !linux

package process

import (
	"os/exec"
	"syscall"
)

// exitWithParent gives the child its own process group, so that it receives SIGHUP if it is stopped
// when the parent dies. A running child exits when its stdin closes.
func exitWithParent(cmd *exec.Cmd) { cmd.SysProcAttr = &syscall.SysProcAttr{Setpgid: true} }
