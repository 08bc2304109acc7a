package process

import (
	"os/exec"
	"syscall"
)

// exitWithParent kills the child, even a stopped one, when the thread that started it exits. The
// child has its own process group, so that terminal signals reach only the parent.
func exitWithParent(cmd *exec.Cmd) {
	cmd.SysProcAttr = &syscall.SysProcAttr{Setpgid: true, Pdeathsig: syscall.SIGKILL}
}
