package replica

import (
	"errors"
	"fmt"

	"github.com/understudy-rpc/understudy/internal/procmem"
	"github.com/understudy-rpc/understudy/journal"
)

// WithStateQuota limits the replicated state to an estimated heap size in bytes, which must be
// positive. It counts rows, indexes, timers, the outbox, dead letters and idempotency records.
// [Status.State] reports the usage, and the replica logs a warning at 80 %.
//
// Above the quota, a call that adds new work fails with ResourceExhausted and changes nothing.
// Reads, deletions and expiry continue. So do calls that finish accepted work, such as leases,
// acknowledgements, timers and deliveries, which may grow the state to at most 1.5 times the quota.
// A call that lacks space after a side effect waits, or fails with Unavailable or Unknown if others
// need its keys; see docs/operations/state-reserve.md.
//
// The default is a quarter of the process's memory limit less [WithMemoryLimit] and 24 MiB for a
// journal, which leaves room for a checkpoint and a state transfer. That limit is GOMEMLIMIT, or
// else 80 % of the cgroup limit or of the machine's memory. It is read every 10 s. Set the quota
// explicitly if a process runs several replicas.
//
// A group uses the lowest quota among [Status.Expected]. To raise it while the group serves, give
// each replica more memory, restart it with a higher value, or call [Replica.SetStateQuota].
//
// A service without [Tables] cannot roll back, so it is only warned. Its usage is the live heap of
// the process, and its default is half of the process's memory limit.
func WithStateQuota(bytes int) Option {
	return func(c *config) {
		c.check("WithStateQuota", bytes > 0, fmt.Sprintf("got %d bytes, want a positive number", bytes))
		c.stateQuota = bytes
	}
}

// SetStateQuota replaces this replica's [WithStateQuota] while it runs, or restores the default if
// bytes is 0. It fails if bytes is negative. It may be called concurrently with any method.
func (r *Replica) SetStateQuota(bytes int) error {
	if bytes < 0 {
		return errors.New("replica: the state quota is negative")
	}
	r.stateQuota.Store(int64(bytes))
	r.node.RefreshStateQuota()
	return nil
}

// currentStateQuota returns this replica's own quota in bytes.
func (r *Replica) currentStateQuota(hasTables bool) int {
	if bytes := r.stateQuota.Load(); bytes > 0 {
		return int(bytes)
	}
	replication := r.config.MemoryLimit
	if r.config.Journal.Durability() != journal.InMemory {
		replication += journalMemory
	}
	return defaultStateQuota(procmem.Limit(), replication, hasTables)
}

// StateStatus compares the replicated state with its quota. See [WithStateQuota].
type StateStatus struct {
	Bytes int // at this replica
	Quota int // the group's, in bytes
	// Enforced is false for a service without [Tables]. Bytes is then the live heap of the process.
	Enforced bool
}

// journalMemory estimates the buffers of a disk journal that do not shrink with the memory limit.
const journalMemory = 24 << 20

// minDefaultStateQuota keeps a group writable if the memory for replication leaves almost nothing.
const minDefaultStateQuota = 4 << 20

// defaultStateQuota allows for two copies of the tables, as during a checkpoint or a restore, and
// for as much garbage again.
func defaultStateQuota(process, replication int, hasTables bool) int {
	if !hasTables {
		return max(process/2, minDefaultStateQuota)
	}
	return max((process-min(replication, process/2))/4, minDefaultStateQuota)
}
