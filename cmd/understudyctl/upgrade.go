package main

import (
	"fmt"
	"slices"

	"github.com/spf13/cobra"

	"github.com/understudy-rpc/understudy/election"
	pb "github.com/understudy-rpc/understudy/proto/understudy/v1"
)

func newFinalizeUpgrade(flags *globalFlags) *cobra.Command {
	return &cobra.Command{
		Use:   "finalize-upgrade GROUP",
		Short: "Activate the new protocol version after a library upgrade",
		Long: `finalize-upgrade activates the next protocol version after a library upgrade. Until then, upgraded
replicas and clients use the old protocol, so both library versions work together. The change takes
effect through a handover, if the primary has an in-sync backup, and no call fails. It cannot be
undone. If the upgrade has skipped releases, repeat the command until it reports the newest protocol.

The command fails while a replica runs the old version. Old clients keep working, unless the release
also has a new client protocol; its upgrade steps and the status command report that. The command
then fails while an old Go client is connected, and those that connect later are rejected. So
first upgrade them all, including periodic jobs and the replicas of groups that call this one.

This command requires an operator certificate: see --tls.`,
		Example:           `  understudyctl finalize-upgrade greeter`,
		Args:              usage(cobra.ExactArgs(1)),
		ValidArgsFunction: cobra.NoFileCompletions,
		RunE: func(cmd *cobra.Command, args []string) error {
			return flags.raise(cmd, args[0], func(st election.State) (*pb.HandoverRequest, string) {
				next := st.Group.Protocol + 1
				if !slices.ContainsFunc(st.Replicas, func(r election.Replica) bool { return r.Protocol >= next }) {
					return nil, fmt.Sprintf("protocol is %d, the newest that its replicas support", next-1)
				}
				return &pb.HandoverRequest{Protocol: next}, fmt.Sprint("protocol is ", next)
			})
		},
	}
}
