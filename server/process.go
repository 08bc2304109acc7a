package server

import (
	"context"
	"errors"
	"sync"
	"time"

	"github.com/KimMachineGun/automemlimit/memlimit"

	"github.com/understudy-rpc/understudy/internal/logs"
	"github.com/understudy-rpc/understudy/internal/procmem"
	"github.com/understudy-rpc/understudy/server/internal/holder"
)

// WithProcessTuning prepares the process for a state in memory, as [Main] does. Pass it to [New]
// unless the program manages its memory itself. Its effects last until the process ends, and
// several replicas in one process share them.
//
// Unless GOMEMLIMIT is set, it keeps that limit at 90 % of the cgroup's. Unless GOGC is set, it
// lets a small heap grow between collections by 64 MiB, or by an eighth of the memory limit if that
// is less.
//
// On Linux, a replica outside development mode starts a second process, memory-holder, so that its
// backups notice a crash before its memory is freed. That process shares the memory, and exits by
// itself. It keeps any privileges that the program drops later.
//
// A file that is mapped into memory keeps its flock until that process has exited, up to 300 ms per
// GiB after the replica. bbolt maps and locks its file, so give it an Options.Timeout of a minute.
func WithProcessTuning() Option { return newOption(func(o *options) { o.tunesProcess = true }) }

// tuneProcess implements WithProcessTuning. It must run before the replica is created, whose
// default limits derive from the memory limit. And the process memory-holder must not inherit the
// replica's ports and journal, or it would keep them open after a crash.
func (c Config) tuneProcess() {
	limitMemory() // sets GOMEMLIMIT, and the headroom of a small heap

	// The holder only lets backups notice a crash sooner. A mirror and an export have no backups,
	// and development mode needs no fast failover.
	if isProductionReplica := c.isReplica() && !c.Dev; isProductionReplica {
		startHolder()
	}
}

var limitMemory = sync.OnceFunc(func() {
	log := logs.Default()
	if limit, err := memlimit.Set(memlimit.WithRefreshInterval(context.Background(), time.Second)); err == nil {
		log.Debug("memory limit", "bytes", limit)
	} else if !errors.Is(err, memlimit.ErrCgroupsNotSupported) && !errors.Is(err, memlimit.ErrNoCgroup) {
		log.Warn("cannot derive the memory limit; set GOMEMLIMIT", "err", err)
	}
	procmem.KeepHeadroom()
})

var startHolder = sync.OnceFunc(func() {
	log := logs.Default()
	holder.Start(func(err error) {
		log.Warn("running without the memory holder; backups will notice a crash later", "err", err)
	})
})
