package node

import (
	"github.com/understudy-rpc/understudy/election"
)

// bootstrapState gives a new group its schema record, and makes it a shard without slots if its
// service is sharded. The group that has the service's own name learns that from the store.
func (in *incarnation) bootstrapState(view election.State, group election.Group) error {
	if err := in.machine.LockState(in.ctx); err != nil {
		return err
	}
	defer in.machine.UnlockState()
	in.machine.BootstrapShard(in.n.config.Service != in.n.group || view.ShardMap.Version != 0)
	in.machine.BootstrapSchema() // second, because its rows are not data of a slot
	in.machine.BootstrapRows(in.n.wall().UnixMicro(), group.Recovered)
	if group.Recovered || group.Replaces != "" {
		in.machine.BootstrapLoss(in.n.wall())
	}
	return nil
}
