package main

import (
	"fmt"
	"slices"

	"github.com/spf13/cobra"

	"github.com/understudy-rpc/understudy/election"
	pb "github.com/understudy-rpc/understudy/proto/understudy/v1"
)

func newFinalizeUpgrade(a *globalFlags) *cobra.Command {
	return &cobra.Command{
		Use:   "protocol GROUP",
		Short: "End an upgrade of the library",
		Long: `protocol puts the next number of the protocol in force, which a new version of the library has brought.
Until then replicas and clients of the new version speak as the old one does, and both work together. The primary
hands over to another in-sync replica, and no call fails. The number can't be lowered again.

It changes nothing, and says why, while a replica, or a client that is connected, is of the old version. A client that
comes later, and still is, is refused: upgrade all clients before, also those that run now and then, and all replicas of
groups that call this one.

It needs the certificate of a replica: see --peers-cert.`,
		Example:           `  understudyctl protocol greeter`,
		Args:              usage(cobra.ExactArgs(1)),
		ValidArgsFunction: cobra.NoFileCompletions,
		RunE: func(cmd *cobra.Command, args []string) error {
			return a.raise(cmd, args[0], func(st election.State) (*pb.HandoverRequest, string) {
				next := st.Group.Protocol + 1
				if !slices.ContainsFunc(st.Replicas, func(r election.Replica) bool { return r.Protocol >= next }) {
					return nil, fmt.Sprintf("protocol is %d, the newest that its replicas speak", next-1)
				}
				return &pb.HandoverRequest{Protocol: next}, fmt.Sprint("protocol is ", next)
			})
		},
	}
}
