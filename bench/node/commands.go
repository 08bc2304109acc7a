package node

import (
	"context"
	"runtime"
	"time"

	"github.com/understudy-rpc/understudy/bench/meter"
	"github.com/understudy-rpc/understudy/internal/testutil/process"
	"github.com/understudy-rpc/understudy/replica"
)

// The values of Command.Do that every replica accepts.
const (
	DoStatus   = "status"
	DoUsage    = "usage"    // also report CPU and DiskBytes, which stops the world briefly
	DoCollect  = "collect"  // like DoUsage after one garbage collection, and also report Heap
	DoMemory   = "memory"   // also report LiveBytes, after several collections
	DoHandover = "handover" // to the replica Command.To, or to any backup
)

// A Command is a request to a replica.
type Command struct{ Do, To string }

func (c Command) String() string { return c.Do }

// A Report is the reply to every Command. Sizes are in bytes.
type Report struct {
	IsPrimary, IsReady        bool
	Epoch, Executed           uint64
	InSync, Streams, Detached int
	StateBytes, Quota         int
	MemoryUsed                int   // of the replica's memory limit
	Timers                    int   // that are pending
	Outbox                    int   // calls to deliver
	Migrated                  bool  // the last migration has ended
	Runs                      int64 // see Service.Runs

	CPU       time.Duration
	DiskBytes uint64 // written so far
	Heap      uint64
	LiveBytes uint64 // of the heap and the stacks
}

// handle executes a command at r.
func (s Service) handle(ctx context.Context, r *replica.Replica, c Command) (report Report, err error) {
	switch c.Do {
	case DoStatus:
	case DoUsage:
		err = report.addUsage()
	case DoCollect:
		runtime.GC()
		var memory runtime.MemStats
		runtime.ReadMemStats(&memory)
		report.Heap = memory.HeapAlloc
		err = report.addUsage()
	case DoMemory:
		report.LiveBytes = meter.LiveMemory()
	case DoHandover:
		err = r.Handover(ctx, c.To)
	default:
		do := s.Commands[c.Do]
		if do == nil {
			return report, process.Unknown(c)
		}
		err = do()
	}

	report.addStatus(r.Status())
	if s.Runs != nil {
		report.Runs = s.Runs.Load()
	}
	return report, err
}

func (r *Report) addUsage() error {
	usage, err := meter.ReadUsage(nil)
	r.CPU = usage.CPU()
	r.DiskBytes = usage.DiskBytes
	return err
}

func (r *Report) addStatus(s replica.Status) {
	r.IsPrimary = s.Role == replica.RolePrimary
	r.IsReady = s.NotReadyReason == ""
	r.Epoch = s.Epoch
	r.Executed = s.Executed
	r.InSync = len(s.InSync)
	r.Streams = s.Streams
	r.Detached = s.Detached
	r.StateBytes = s.State.Bytes
	r.Quota = s.State.Quota
	r.MemoryUsed = s.Memory.Used()
	r.Timers = s.Timers.Pending
	r.Outbox = s.Outbox.Calls
	for _, m := range s.Migrations {
		r.Migrated = m.Done
	}
}
