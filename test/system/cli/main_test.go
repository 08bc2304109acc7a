//go:build unix

// Package cli tests the understudyctl binary against real replicas and an embedded etcd.
package cli

import (
	"bytes"
	"context"
	"fmt"
	"io"
	"log"
	"os"
	"os/exec"
	"path/filepath"
	"runtime/debug"
	"slices"
	"testing"

	"github.com/understudy-rpc/understudy/replica"
)

// The documented exit codes of understudyctl.
const (
	exitOK = iota
	exitFailed
	exitUsage
	exitNoPrimary
	exitDegraded
)

// statusOutput is the part of the status command's JSON output that the tests check.
type statusOutput struct {
	ID, Primary string
	HasPrimary  bool
	Replicas    []struct{ Status *replica.Status }
}

// binary is the path of understudyctl, which TestMain builds.
var binary string

func TestMain(m *testing.M) {
	if len(os.Args) == 4 && os.Args[1] == "bank" {
		serveBank(os.Args[2], os.Args[3])
		return
	}

	dir, err := os.MkdirTemp("", "understudy-cli-")
	if err != nil {
		log.Fatal(err)
	}
	defer os.RemoveAll(dir)
	binary = filepath.Join(dir, "understudyctl")
	build := exec.Command("go", "-C", "../../../cmd/understudyctl", "build", "-tags", "noetcd", "-o", binary)
	info, ok := debug.ReadBuildInfo()
	if ok && slices.Contains(info.Settings, debug.BuildSetting{Key: "-race", Value: "true"}) {
		build.Args = append(build.Args, "-race")
	}
	if out, err := build.CombinedOutput(); err != nil {
		log.Panicf("build understudyctl: %v\n%s", err, out)
	}
	m.Run()
}

// run executes understudyctl and returns its exit code, or -1 if it did not exit normally.
// Canceling ctx interrupts the process.
func run(ctx context.Context, args []string, stdout, stderr io.Writer) int {
	cmd := exec.CommandContext(ctx, binary, args...)
	// By default the race detector delays exit by a second, and keeps a nonzero exit code.
	cmd.Env = append(os.Environ(), "GORACE=atexit_sleep_ms=0 halt_on_error=1")
	cmd.Stdout = stdout
	cmd.Stderr = stderr
	cmd.Cancel = func() error { return cmd.Process.Signal(os.Interrupt) }
	if err := cmd.Run(); cmd.ProcessState == nil {
		fmt.Fprintln(stderr, err)
	}
	return cmd.ProcessState.ExitCode()
}

// ctl executes understudyctl and returns its exit code and output.
func ctl(args ...string) (code int, out, errOut string) {
	var o, e bytes.Buffer
	code = run(context.Background(), args, &o, &e)
	return code, o.String(), e.String()
}
