package meter

import (
	"bufio"
	"cmp"
	"context"
	"fmt"
	"maps"
	"os"
	"os/exec"
	"runtime"
	"runtime/debug"
	"slices"
	"strconv"
	"strings"
	"syscall"
	"time"
)

// Machine describes the hardware and software versions of a run.
type Machine struct {
	CPU      string            `json:"cpu"`
	CPUs     int               `json:"cpus"`
	OS       string            `json:"os"`
	Kernel   string            `json:"kernel,omitempty"`
	Go       string            `json:"go"`
	Modules  map[string]string `json:"modules"`
	Revision string            `json:"revision,omitempty"` // Git revision of this repository
}

// reportedModules lists the dependencies whose versions appear in reports.
var reportedModules = []string{"google.golang.org/grpc", "google.golang.org/protobuf", "go.etcd.io/etcd/server/v3",
	"github.com/hashicorp/raft", "github.com/hashicorp/raft-wal", "github.com/cockroachdb/pebble/v2",
	"go.etcd.io/raft/v3", "github.com/lni/dragonboat/v4"}

// ThisMachine describes the current machine, leaving unavailable fields empty.
func ThisMachine() Machine {
	m := Machine{
		CPU: firstLine("/proc/cpuinfo", "model name"), CPUs: runtime.NumCPU(),
		OS: runtime.GOOS + "/" + runtime.GOARCH, Kernel: firstLine("/proc/sys/kernel/osrelease", ""),
		Go: runtime.Version(), Modules: map[string]string{},
	}
	if info, ok := debug.ReadBuildInfo(); ok {
		for _, dep := range info.Deps {
			for _, name := range reportedModules {
				if dep.Path == name {
					m.Modules[name] = dep.Version
				}
			}
		}
	}
	if out, err := exec.Command("git", "describe", "--always").Output(); err == nil {
		m.Revision = strings.TrimSpace(string(out))
		// Changes to documentation and results do not make the revision dirty.
		if out, err := exec.Command("git", "status", "--porcelain", "--", ":/", ":(exclude,top)*.md",
			":(exclude,top)*.svg", ":(exclude,top)bench/results").Output(); err != nil || len(out) > 0 {
			m.Revision += "-dirty"
		}
	}
	return m
}

// String returns a one-line description.
func (m Machine) String() string {
	s := fmt.Sprintf("%s (%s), %d CPUs, %s %s, %s",
		cmp.Or(m.CPU, "unknown CPU"), describeSHA(), m.CPUs, m.OS, m.Kernel, m.Go)
	for _, name := range slices.Sorted(maps.Keys(m.Modules)) {
		s += fmt.Sprintf(", %s %s", strings.TrimPrefix(name, "github.com/"), m.Modules[name])
	}
	return s + "; revision " + cmp.Or(m.Revision, "unknown")
}

// describeSHA tells whether the processor has SHA-256 instructions. They make the digest of a large
// request several times faster.
func describeSHA() string {
	features := strings.Fields(cmp.Or(firstLine("/proc/cpuinfo", "flags"), firstLine("/proc/cpuinfo", "Features")))
	switch {
	case len(features) == 0:
		return "SHA instructions unknown"
	case slices.Contains(features, "sha_ni"), slices.Contains(features, "sha2"):
		return "with SHA instructions"
	}
	return "no SHA instructions"
}

// LoadAverage returns the 1, 5 and 15 minute load averages, which include the benchmark's own load.
func LoadAverage() string {
	fields := strings.Fields(firstLine("/proc/loadavg", ""))
	return strings.Join(fields[:min(3, len(fields))], " ")
}

// cpuTime holds the cumulative CPU time of the whole machine, and of this process and its reaped
// children.
type cpuTime struct {
	at        time.Time
	all, ours time.Duration
}

// userHZ is the tick rate of /proc/stat on all Linux architectures that Go supports.
const userHZ = 100

// readCPUTime samples the CPU times. The machine total is 0 without /proc.
func readCPUTime() cpuTime {
	t := cpuTime{at: time.Now()}
	// user, nice, system, idle, iowait, irq, softirq, steal
	for i, field := range strings.Fields(firstLine("/proc/stat", "cpu ")) {
		if n, err := strconv.ParseInt(field, 10, 64); err == nil && i < 8 && i != 3 && i != 4 {
			t.all += time.Duration(n) * time.Second / userHZ
		}
	}
	for _, scope := range []int{syscall.RUSAGE_SELF, syscall.RUSAGE_CHILDREN} {
		var ru syscall.Rusage
		if syscall.Getrusage(scope, &ru) == nil {
			t.ours += time.Duration(ru.Utime.Nano() + ru.Stime.Nano())
		}
	}
	return t
}

// others returns the average number of cores that unrelated processes used since before.
func (t cpuTime) others(before cpuTime) float64 {
	return max(0, (t.all-before.all-(t.ours-before.ours)).Seconds()/t.at.Sub(before.at).Seconds())
}

// Conditions records the machine and its background load during a measurement.
type Conditions struct {
	machine    Machine
	begun      cpuTime
	loadBefore string
	before     float64 // before, after and during count cores used by unrelated processes
	after      float64
	loadAfter  string
	during     float64
	took       time.Duration
}

// sampleTime is how long the background load is sampled before and after a measurement.
const sampleTime = 2 * time.Second

// Observe begins a record, which [Conditions.End] completes. Each takes two seconds.
func Observe(ctx context.Context) *Conditions {
	c := &Conditions{machine: ThisMachine(), loadBefore: LoadAverage()}
	c.before = sampleBackgroundLoad(ctx, sampleTime)
	c.begun = readCPUTime()
	return c
}

// End completes the record. Call it after all children have exited, or their CPU time counts as
// background load.
func (c *Conditions) End(ctx context.Context) {
	now := readCPUTime()
	c.during, c.took = now.others(c.begun), now.at.Sub(c.begun.at)
	c.loadAfter, c.after = LoadAverage(), sampleBackgroundLoad(ctx, sampleTime)
}

func sampleBackgroundLoad(ctx context.Context, d time.Duration) float64 {
	before := readCPUTime()
	select {
	case <-time.After(d):
	case <-ctx.Done():
	}
	return readCPUTime().others(before)
}

// String formats the conditions as one line.
func (c *Conditions) String() string {
	return fmt.Sprintf("%v. %s, duration %v. Load average %s before and %s after; cores used by other "+
		"processes: %.2f before, %.2f during, %.2f after.",
		c.machine, c.begun.at.UTC().Format("2006-01-02 15:04 MST"), c.took.Round(time.Second),
		c.loadBefore, c.loadAfter, c.before, c.during, c.after)
}

// firstLine finds the file's first line with the given prefix and returns the rest of it, without
// leading blanks or colons.
func firstLine(path, prefix string) string {
	f, err := os.Open(path)
	if err != nil {
		return ""
	}
	defer f.Close()
	for lines := bufio.NewScanner(f); lines.Scan(); {
		if line, ok := strings.CutPrefix(lines.Text(), prefix); ok {
			return strings.TrimLeft(line, " \t:")
		}
	}
	return ""
}
