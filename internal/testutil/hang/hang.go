// Package hang diagnoses hung testing/synctest bubbles. Virtual time does not advance while a
// goroutine waits for a mutex, so a test hangs if the holder waits for a timer. This package
// summarizes the hundreds of stacks that go test would print at its timeout.
package hang

import (
	"bytes"
	"cmp"
	"flag"
	"fmt"
	"io"
	"maps"
	"os"
	"regexp"
	"runtime"
	"slices"
	"strings"
	"time"
)

// reportMargin is how long before the go test timeout the check runs.
const reportMargin = 10 * time.Second

// Run runs a package's tests and returns their exit code. If a bubble is hung shortly before
// -timeout, Run prints a report to standard error and exits with status 2. Tests that are merely
// slow are left to go test.
func Run(m interface{ Run() int }) int {
	flag.Parse()
	if limit := timeout(); limit > reportMargin {
		defer Watch(limit-reportMargin, "a test")()
	}
	return m.Run()
}

// Watch is like Run for a single named test. It checks for a hung bubble after limit, unless stop
// is called first.
func Watch(limit time.Duration, name string) (stop func() bool) {
	return time.AfterFunc(limit, func() {
		if report(os.Stderr, stacks()) {
			fmt.Fprintln(os.Stderr, name, "hangs")
			os.Exit(2)
		}
	}).Stop
}

func timeout() time.Duration {
	f := flag.Lookup("test.timeout")
	if f == nil {
		return 0
	}
	d, _ := f.Value.(flag.Getter).Get().(time.Duration)
	return d
}

func stacks() []byte {
	for size := 1 << 20; ; size *= 2 {
		buf := make([]byte, size)
		if n := runtime.Stack(buf, true); n < size {
			return buf[:n]
		}
	}
}

const module = "github.com/understudy-rpc/understudy/"

var (
	header    = regexp.MustCompile(`^goroutine \d+ \[([^,\]]*).*?(?:, synctest bubble (\d+))\]:$`)
	arguments = regexp.MustCompile(`\((0x|\{|\.\.\.|\)).*$`)
)

// A waitSite groups goroutines with the same state and call chain.
type waitSite struct {
	durably bool
	where   string
}

// report returns whether dump contains a hung bubble: one with a goroutine that is blocked, but not
// durably. If so, it writes the dump and the goroutine count of each wait site, likely causes last.
func report(w io.Writer, dump []byte) bool {
	bubbles := map[string]map[waitSite]int{}
	hangs := map[string]bool{}
	for stack := range bytes.SplitSeq(dump, []byte("\n\n")) {
		first, frames, _ := strings.Cut(string(stack), "\n")
		h := header.FindStringSubmatch(first)
		if h == nil {
			continue
		}
		state := h[1]
		bubble := h[2]
		p := waitSite{strings.HasSuffix(state, "(durable)"), state + ": " + chain(frames)}
		if bubbles[bubble] == nil {
			bubbles[bubble] = map[waitSite]int{}
		}
		bubbles[bubble][p]++
		if !p.durably && state != "running" && state != "runnable" {
			hangs[bubble] = true
		}
	}
	if len(hangs) == 0 {
		return false
	}
	_, _ = w.Write(dump)
	for bubble := range hangs {
		sites := bubbles[bubble]
		_, _ = fmt.Fprintf(w, "\n\nsynctest bubble %s hangs. Blocked goroutines:\n", bubble)
		for _, p := range slices.SortedFunc(maps.Keys(sites), func(a, b waitSite) int {
			switch {
			case a.durably && !b.durably:
				return -1
			case b.durably && !a.durably:
				return 1
			}
			return cmp.Or(cmp.Compare(sites[b], sites[a]), strings.Compare(a.where, b.where))
		}) {
			_, _ = fmt.Fprintf(w, "%4d  %s\n", sites[p], p.where)
		}
	}
	return true
}

// chain condenses a stack to its innermost non-runtime frame and this module's frames, innermost
// first.
func chain(stack string) string {
	var frames []string
	for line := range strings.Lines(stack) {
		if strings.HasPrefix(line, "\t") || strings.HasPrefix(line, "created by ") {
			continue
		}
		name := arguments.ReplaceAllString(strings.TrimSpace(line), "")
		switch {
		case strings.HasPrefix(name, module):
			frames = append(frames, strings.TrimPrefix(name, module))
		case len(frames) == 0 && !strings.HasPrefix(name, "sync.") && !strings.HasPrefix(name, "internal/sync.") &&
			!strings.HasPrefix(name, "runtime."):
			frames = append(frames, name)
		}
	}
	return strings.Join(frames, " < ")
}
