package meter

import (
	"bytes"
	"errors"
	"fmt"
	"os"
	"runtime"
	"strconv"
	"strings"
	"syscall"
	"time"
)

// Usage is a process's resource consumption since it started, or between two readings.
type Usage struct {
	User       time.Duration `json:"user"`   // CPU time in user mode
	System     time.Duration `json:"system"` // CPU time in the kernel
	Switches   uint64        `json:"switches"`
	Allocs     uint64        `json:"allocs"`
	AllocBytes uint64        `json:"alloc_bytes"`
	GCs        uint64        `json:"gcs"`
	DiskBytes  uint64        `json:"disk_bytes"` // written to storage; 0 without /proc
	Flows      Flows         `json:"flows"`
}

// ReadUsage returns this process's usage. It stops the world, so do not call it while measuring.
func ReadUsage(m *Meter) (Usage, error) {
	var ru syscall.Rusage
	if err := syscall.Getrusage(syscall.RUSAGE_SELF, &ru); err != nil {
		return Usage{}, err
	}
	var mem runtime.MemStats
	runtime.ReadMemStats(&mem)
	u := Usage{
		User: time.Duration(ru.Utime.Nano()), System: time.Duration(ru.Stime.Nano()),
		Switches: uint64(ru.Nvcsw) + uint64(ru.Nivcsw),
		Allocs:   mem.Mallocs, AllocBytes: mem.TotalAlloc, GCs: uint64(mem.NumGC),
	}
	_, _ = fmt.Sscan(firstLine("/proc/self/io", "write_bytes"), &u.DiskBytes)
	if m == nil {
		return u, nil
	}
	u.Flows = m.flows()
	return u, m.addChildren(&u)
}

// Include adds the CPU time of another process and of its children to that of this one, in steps of
// 10 ms. It needs Linux, and ReadUsage fails once that process has exited.
func (m *Meter) Include(pid int) {
	m.mu.Lock()
	defer m.mu.Unlock()
	m.children = append(m.children, pid)
}

// addChildren adds the CPU time of the processes that were passed to Include, and of their
// children.
func (m *Meter) addChildren(u *Usage) error {
	m.mu.Lock()
	defer m.mu.Unlock()
	for _, pid := range m.children {
		if err := u.addProcess(strconv.Itoa(pid)); err != nil {
			return err
		}
		children, err := os.ReadFile(fmt.Sprintf("/proc/%[1]d/task/%[1]d/children", pid))
		if err != nil {
			return err
		}
		for child := range strings.FieldsSeq(string(children)) {
			_ = u.addProcess(child) // if it has just ended, its parent has its time in the next reading
		}
	}
	return nil
}

// ReadCPU returns the total CPU time of other processes, in steps of 10 ms. It needs Linux.
func ReadCPU(pids []int) (u Usage, err error) {
	for _, pid := range pids {
		err = errors.Join(err, u.addProcess(strconv.Itoa(pid)))
	}
	return u, err
}

// addProcess adds the CPU time of a process, and of its children that have ended.
func (u *Usage) addProcess(pid string) error {
	stat, err := os.ReadFile("/proc/" + pid + "/stat")
	if err != nil {
		return err
	}
	// The times begin at the 12th field after the name, which may contain spaces.
	fields := strings.Fields(string(stat[bytes.LastIndexByte(stat, ')')+1:]))
	times := strings.Join(fields[min(11, len(fields)):], " ")
	var user, system, endedUser, endedSystem time.Duration
	if _, err := fmt.Sscan(times, &user, &system, &endedUser, &endedSystem); err != nil {
		return fmt.Errorf("read the CPU time of process %s: %w", pid, err)
	}
	// The kernel counts these times in ticks, of which a second has userHZ.
	u.User += (user + endedUser) * time.Second / userHZ
	u.System += (system + endedSystem) * time.Second / userHZ
	return nil
}

// Since returns the consumption between two readings.
func (u Usage) Since(before Usage) Usage {
	return Usage{
		User: u.User - before.User, System: u.System - before.System, Switches: u.Switches - before.Switches,
		Allocs: u.Allocs - before.Allocs, AllocBytes: u.AllocBytes - before.AllocBytes, GCs: u.GCs - before.GCs,
		DiskBytes: u.DiskBytes - before.DiskBytes, Flows: u.Flows.since(before.Flows),
	}
}

// Plus returns the sum of two usages, without the per-address traffic.
func (u Usage) Plus(v Usage) Usage {
	return Usage{
		User: u.User + v.User, System: u.System + v.System, Switches: u.Switches + v.Switches,
		Allocs: u.Allocs + v.Allocs, AllocBytes: u.AllocBytes + v.AllocBytes, GCs: u.GCs + v.GCs,
		DiskBytes: u.DiskBytes + v.DiskBytes,
		Flows: Flows{Accepted: u.Flows.Accepted.Plus(v.Flows.Accepted), Peers: u.Flows.Peers.Plus(v.Flows.Peers),
			FromPeers: u.Flows.FromPeers.Plus(v.Flows.FromPeers)},
	}
}

// ballastSize is the minimum heap of every server and client. With Go's minimum of 4 MiB, garbage
// collection would dominate the CPU time of a process that has almost no state.
const ballastSize = 64 << 20

// NewBallast returns memory that only delays garbage collection, or nil if it is not wanted. It is
// never touched or scanned.
func NewBallast(wanted bool) []byte {
	if !wanted {
		return nil
	}
	return make([]byte, ballastSize)
}

// LiveMemory returns the size of the heap and stacks after garbage collection, in bytes.
func LiveMemory() uint64 {
	for range stackHalvings { // each collection halves underused stacks
		runtime.GC()
	}
	var mem runtime.MemStats
	runtime.ReadMemStats(&mem)
	return mem.HeapAlloc + mem.StackInuse
}

// PeakMemory returns the peak resident set size of a process in bytes. Getrusage is unsuitable
// because it inherits the parent's peak.
func PeakMemory(pid int) (uint64, error) { return ReadSize(pid, "status", "VmHWM") }

// ReadSize returns the size in bytes that a field of a process's file in /proc has.
func ReadSize(pid int, file, field string) (uint64, error) {
	var kib uint64
	_, err := fmt.Sscan(firstLine(fmt.Sprintf("/proc/%d/%s", pid, file), field), &kib)
	return kib << 10, err
}

const stackHalvings = 5

// CPU returns the CPU time, including that in the kernel.
func (u Usage) CPU() time.Duration { return u.User + u.System }
