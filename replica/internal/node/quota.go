package node

import (
	"fmt"

	"github.com/understudy-rpc/understudy/internal/checkpoint"
	"github.com/understudy-rpc/understudy/internal/logs"
	"github.com/understudy-rpc/understudy/internal/snapshot"
	"github.com/understudy-rpc/understudy/replica/internal/quota"
)

// quotaReadPeriods is the number of the watchdog's periods between reads of the process's memory
// limit.
const quotaReadPeriods = 10

// quotaWatch follows the replica's quota, and logs when the state approaches it.
type quotaWatch struct {
	in           *incarnation
	periods      int
	warned, full bool // since the state was last well below the quota
}

// check logs once when the state approaches the quota, and once when it reaches it; w.warned and
// w.full record those messages. The watchdog calls it every second.
func (w *quotaWatch) check() {
	w.periods++
	if w.periods%quotaReadPeriods == 0 {
		w.in.n.RefreshStateQuota() // the memory limit of the process may have changed
	}

	switch s := w.in.machine.State(); {
	case !quota.IsNearlyFull(s.Bytes+s.Bytes/16, s.Quota):
		// The margin of a sixteenth keeps a size near the threshold from repeating the messages.
		w.warned = false
		w.full = false
	case s.Enforced && s.Bytes >= s.Quota && !w.full:
		w.warned = true
		w.full = true
		w.in.log.During(logs.StateFull).Error(
			"state has reached its memory quota; refusing calls that grow it", "bytes", s.Bytes,
			"quota", s.Quota)
	case quota.IsNearlyFull(s.Bytes, s.Quota) && !w.warned:
		w.warned = true
		w.in.log.During(logs.StateNearlyFull).Warn(
			"state is approaching its memory quota", "bytes", s.Bytes, "quota", s.Quota,
			"enforced", s.Enforced)
	}
}

// RefreshStateQuota applies the current result of Config.StateQuota.
func (n *Node) RefreshStateQuota() {
	if in := n.current(); in != nil {
		in.m.SetStateQuota(n.config.stateQuota())
	}
}

// stateQuota returns the replica's current quota in bytes, or 0 if it has none.
func (c *Config) stateQuota() int {
	if c.StateQuota == nil {
		return 0
	}
	return c.StateQuota()
}

// checkSnapshotFits returns an error if the tables in a snapshot file do not fit this replica.
func (n *Node) checkSnapshotFits(a *snapshot.File) error {
	c, err := checkpoint.Open(a.Checkpoint, a.Checkpoint.Size())
	if err != nil {
		return err
	}
	size, err := n.app.MeasureState(c.State())
	if limit := n.config.stateQuota(); err == nil && limit > 0 && !quota.MayRestore(size, limit) {
		return fmt.Errorf("replica: restore snapshot: its state needs %d bytes, but this replica's state quota is %d; "+
			"give the replicas more memory", size, limit)
	}
	return err
}
