package executor

import (
	"regexp"
	"runtime/pprof"
	"strings"
)

var (
	// handlerFrame matches the functions that call handlers, conditions, side effects and
	// callbacks such as ApplyWrite.
	handlerFrame = regexp.MustCompile(
		`/executor\.(\(\*\w+\)\.(call|protect|poll)|attempt\.run|\(\*App\)\.RunIsolated\.func\d+)\b`)
	// idleFrame matches the functions under which a handler blocks nobody.
	idleFrame = regexp.MustCompile(`/executor\.\(\*\w+\)\.(park|ServeReadStream)\b`)
)

// HandlerStacks returns up to 32 KiB of the distinct stacks of this process's running handlers. It
// searches all goroutines, because recording the goroutine of each turn costs more than the turn.
func HandlerStacks() string {
	const limit = 32 << 10
	var all, running strings.Builder
	_ = pprof.Lookup("goroutine").WriteTo(&all, 1) // a Builder never fails
	for stack := range strings.SplitAfterSeq(all.String(), "\n\n") {
		if handlerFrame.MatchString(stack) && !idleFrame.MatchString(stack) {
			running.WriteString(stack)
		}
	}
	return running.String()[:min(running.Len(), limit)]
}

// IsStateTransfer reports whether a name from WatchTurns stands for Snapshot or Restore, which take
// time in proportion to the state.
func IsStateTransfer(name string) bool { return name == snapshotting || name == restoring }
