//go:build linux

package chaos

import (
	"context"
	"encoding/json"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"runtime"
	"strings"

	"github.com/understudy-rpc/understudy/internal/testutil/process"
)

// Build compiles the ledger and etcd binaries into dir. If clocks is set, each ledger process has
// an adjustable wall clock. without, if not empty, names a protocol rule to disable (see make
// mutants), to check that a run detects the resulting violations.
func Build(dir string, clocks bool, without string) error {
	args := []string{process.RaceFlag}
	tags := []string{"disturbed"} // enables disk faults; see ledger.Disk
	if without != "" {
		tags = append(tags, "mutants")
		args = append(args, "-ldflags",
			fmt.Sprintf("-X 'github.com/understudy-rpc/understudy/orderstate.Without=%s'", without))
	}
	if clocks {
		overlay, err := stepClocks(dir)
		if err != nil {
			return err
		}
		tags = append(tags, "steppedclock")
		args = append(args, "-overlay", overlay)
	}
	args = append(args, "-tags", strings.Join(tags, ","))
	if err := build(dir, "ledger", args...); err != nil {
		return err
	}
	return build(dir, "etcd")
}

func build(dir, name string, args ...string) error {
	return process.Build(context.Background(), filepath.Join(dir, name),
		"github.com/understudy-rpc/understudy/test/harness/cmd/"+name, args...)
}

// stepClocks writes a build overlay that adds time.Step, which offsets time.Now in one process.
// Linux has no namespace for the wall clock, and stepping the machine's would affect other
// programs.
func stepClocks(dir string) (overlay string, err error) {
	out, err := exec.Command("go", "env", "GOROOT").Output()
	if err != nil {
		return "", fmt.Errorf("chaos: go env: %w", err)
	}
	subdir := filepath.Join(strings.TrimSpace(string(out)), "src", "time")
	source, err := os.ReadFile(filepath.Join(subdir, "time.go"))
	if err != nil {
		return "", err
	}
	const reads = "func Now() Time {\n\tsec, nsec, mono := runtimeNow()\n"
	if strings.Count(string(source), reads) != 1 {
		return "", fmt.Errorf(
			"chaos: cannot patch time.Now in %s; run with -clocks=false",
			runtime.Version(),
		)
	}
	changed := strings.Replace(string(source), reads, reads+"\tsec, nsec = stepped(sec, nsec)\n", 1)
	replace := map[string]string{}
	for name, text := range map[string]string{"time.go": changed, "step.go": stepSource} {
		file := filepath.Join(dir, "overlay-"+name)
		if err := os.WriteFile(file, []byte(text), 0o644); err != nil {
			return "", err
		}
		replace[filepath.Join(subdir, name)] = file
	}
	text, err := json.Marshal(map[string]any{"Replace": replace})
	if err != nil {
		return "", err
	}
	overlay = filepath.Join(dir, "overlay.json")
	return overlay, os.WriteFile(overlay, text, 0o644)
}

const stepSource = `package time

import "sync/atomic"

var step atomic.Int64

// Step sets the wall clock's offset. The monotonic clock and timers are unaffected.
func Step(d Duration) { step.Store(int64(d)) }

func stepped(sec int64, nsec int32) (int64, int32) {
	d := step.Load()
	sec, d = sec+d/1e9, d%1e9+int64(nsec)
	switch {
	case d < 0:
		sec, d = sec-1, d+1e9
	case d >= 1e9:
		sec, d = sec+1, d-1e9
	}
	return sec, int32(d)
}
`
