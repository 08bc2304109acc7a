package main

import (
	"context"
	"errors"
	"fmt"
	"regexp"
	"slices"
	"strconv"
	"strings"
	"sync"

	"github.com/spf13/cobra"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/understudy-rpc/understudy/election"
	"github.com/understudy-rpc/understudy/internal/protostruct"
	pb "github.com/understudy-rpc/understudy/proto/understudy/v1"
	"github.com/understudy-rpc/understudy/replica"
)

func newStatus(flags *globalFlags) *cobra.Command {
	p := &printer{}
	query := &statusQuery{}
	cmd := &cobra.Command{
		Use:   "status GROUP",
		Short: "Show a group and its replicas",
		Long: `status shows a group and its replicas. Its exit code is 3 if the group has no primary, or if the
primary is waiting in a crash loop, and 4 if the group is degraded or no replica could be queried.
If etcd is down, pass the peer address of any replica in --address. For a sharded service that has
no group of its own name, it lists the shards.

` + columns,
		Example: `  understudyctl status greeter
  understudyctl status greeter --etcd etcd-1:2379,etcd-2:2379 --tls ada
  understudyctl status greeter --output json | jq '.Replicas[] | select(.Status.NotReadyReason != "") | .Name'`,
		Args: usage(cobra.ExactArgs(1)),
		RunE: func(cmd *cobra.Command, args []string) error {
			if err := p.check(); err != nil {
				return err
			}
			return flags.withGroup(cmd, args[0], func(ctx context.Context, g *group) error {
				st, err := query.run(ctx, g)
				if sharded := new(shardedError); errors.As(err, &sharded) {
					return g.printShards(cmd, p, sharded.groups, *query)
				} else if err != nil {
					return err
				}
				if err := p.write(cmd.OutOrStdout(), st, "  "); err != nil {
					return err
				}
				return st.Health.err()
			})
		},
	}
	p.register(cmd)
	query.register(cmd)
	return cmd
}

// printShards lists the groups of a sharded service, and returns the error for the worst health.
func (c cluster) printShards(cmd *cobra.Command, p *printer, groups []string, q statusQuery) error {
	list := collectGroups(groups, func(name string) (*groupStatus, error) {
		return c.queryGroup(cmd.Context(), name, q)
	})
	err := p.write(cmd.OutOrStdout(), list, "  ")
	for _, s := range list {
		if unhealthy := s.Health.err(); unhealthy != nil {
			err = errors.Join(err, fmt.Errorf("%s: %w", s.Group, unhealthy))
		}
	}
	return err
}

// groupStatus is the output of the status and watch commands.
type groupStatus struct {
	Group          string
	ID             string // hexadecimal, as in logs and errors
	Level, Version string // Version is the primary's service version
	Protocol       uint32 // the active protocol version
	ClientProtocol uint32 // the version that the library's clients must support
	Epoch          uint64
	Primary        string // the primary's name as recorded in etcd
	HasPrimary     bool   // a primary is serving or, if it could not be queried, is registered
	Down           bool   // no in-sync replica is registered or responds
	Replicas       []replicaStatus
	Skipped        []string // the poison entries that an operator has skipped
	Development    bool
	QuorumCommit   bool
	Shard          *replica.ShardStatus `json:",omitempty"` // nil unless the group is a shard
	Reserved       bool                 // the group is a placeholder for snapshot restore or replace-group
	Health         health
	Problems       []string // why Health is not healthy
	Available      int      // in-sync replicas that have answered; if none has, those not known to have failed
	Expected       int
	Events         []replica.Event // oldest first

	// QuorumCommitSuspended is set if QuorumCommit is, but the group's floor is 1.
	QuorumCommitSuspended bool `json:",omitempty"`

	lacksJournals bool
	reservedFor   string // the command that has made the reservation
}

// replicaStatus describes a replica that is registered, in-sync or expected.
type replicaStatus struct {
	Name        string
	InSync      bool   // according to etcd
	Ready       bool   // it can serve or take over, and MinInSync does not block calls
	Retained    bool   // the primary reports it as failed; MinInSync keeps it eligible
	Gone        bool   // the in-sync process is no longer registered, though a new one may have its name
	Registered  bool   // the replica has a live registration in etcd
	Addr        string // address for clients
	PeerAddr    string // address for other replicas and this command
	Version     string // service version
	Protocol    uint32 // newest supported protocol version (the previous one is also supported); 0 if unregistered
	Status      *replica.Status
	StatusError string // why Status is nil
	Behind      uint64 // number of entries in the longest log that this replica has not executed
}

// collectStatus reads the group from etcd and queries its replicas.
func (g *group) collectStatus(ctx context.Context) (*groupStatus, error) {
	view, err := g.read(ctx)
	if err != nil {
		return nil, err
	}
	return g.queryReplicas(ctx, view), nil
}

// queryReplicas returns the status of a group, given view, its record in the store. It queries the
// replicas concurrently, and then assesses the health. A replica that does not answer gets a
// StatusError.
func (g *group) queryReplicas(ctx context.Context, view election.State) *groupStatus {
	// Quorum commit lets calls complete without waiting for every in-sync replica. It is suspended
	// while the group's floor, the minimum size of its in-sync set, is 1.
	s := &groupStatus{
		Group: g.name, ID: strconv.FormatUint(view.Group.ID, 16), Level: view.Group.Level,
		Version: versionOf(view.Versions), Protocol: view.Group.Protocol, ClientProtocol: view.Group.ClientProtocol,
		Epoch: view.Epoch, Primary: view.Primary.Name, Down: view.IsDown(), Skipped: view.Skipped,
		Development: view.Group.Development, Reserved: view.Group.Reserved, reservedFor: "snapshot restore",
		QuorumCommit: view.Group.HasQuorumCommit(), QuorumCommitSuspended: isQuorumCommitSuspended(view.Group),
	}
	// Durability is the journal mode that every in-sync replica has at least. It is empty if one
	// has no journal.
	s.lacksJournals = view.Group.Durability == ""
	// A reserved group is a placeholder that snapshot restore or replace-group has made. Only the
	// latter discards an earlier group, which Replaces then lists.
	if view.Group.Replaces != "" {
		s.reservedFor = "replace-group"
	}
	// These include replicas that have lost their registration, because they may still be running.
	replicas := view.Addressable()
	for _, r := range replicas {
		_, registered := view.Replica(r.Name)
		s.Replicas = append(s.Replicas, replicaStatus{Name: r.Name, Registered: registered,
			InSync: view.IsInSync(r.Member), Addr: r.Addr, PeerAddr: r.PeerAddr, Version: versionOf(r.Versions),
			Protocol: r.Protocol})
	}
	var wg sync.WaitGroup
	for i, r := range replicas {
		wg.Go(func() {
			st, err := g.statusOf(ctx, r)
			if err != nil {
				s.Replicas[i].StatusError = err.Error()
				return
			}
			s.Replicas[i].Status = st
		})
	}
	wg.Wait()
	s.compareReplicas()
	s.markGone(view)
	// Derive Health, Problems and Events from the results above.
	s.assess()
	return s
}

// compareReplicas determines whether there is a primary, and how far each replica is behind.
func (s *groupStatus) compareReplicas() {
	var ordered uint64
	for _, r := range s.Replicas {
		if r.Status == nil {
			if r.InSync && r.Registered && r.Name == s.Primary {
				s.HasPrimary = true
			}
			continue
		}

		if r.Status.Role == replica.RolePrimary && r.Status.Poison.ID == "" {
			s.HasPrimary = true
		}
		ordered = max(ordered, r.Status.Ordered, r.Status.Executed)
	}
	for i, r := range s.Replicas {
		if r.Status != nil {
			s.Replicas[i].Behind = ordered - r.Status.Executed
		}
	}
}

// markGone flags or adds the in-sync members of view that neither are registered nor respond.
func (s *groupStatus) markGone(view election.State) {
	replicas := view.Addressable() // in the order of s.Replicas
	for _, m := range view.InSync {
		i := slices.IndexFunc(replicas, func(r election.Replica) bool { return r.Name == m.Name })
		gone := replicaStatus{Name: m.Name, InSync: true, Gone: true,
			StatusError: m.Name + " is not registered and does not respond"}
		switch {
		case i < 0:
			s.Replicas = append(s.Replicas, gone)
		case replicas[i].Member != m:
			s.Replicas[i].InSync = true
			s.Replicas[i].Gone = true
		case s.Replicas[i].Registered:
		case s.Replicas[i].isLoadingJournal(): // it registers afterwards
			s.Replicas[i].Gone = true
			s.Down = false
		case s.Replicas[i].Status == nil || s.Replicas[i].Status.Role == replica.RoleJoining:
			s.Replicas[i] = gone
		default: // it runs without access to etcd
			s.Down = false
		}
	}
}

// isLoadingJournal reports whether a new process is reading or restoring the replica's journal.
func (r replicaStatus) isLoadingJournal() bool {
	return r.Status != nil && r.Status.Role == replica.RoleJoining && r.Status.Restart != nil
}

// markRetained flags the failed members that remain in the in-sync set only to satisfy MinInSync.
// The etcd record alone does not distinguish them from healthy members.
func (s *groupStatus) markRetained() {
	i := slices.IndexFunc(s.Replicas, func(r replicaStatus) bool { return r.Name == s.Primary && r.Status != nil })
	if i < 0 {
		return
	}
	for k, r := range s.Replicas {
		s.Replicas[k].Retained = r.InSync && slices.Contains(s.Replicas[i].Status.Retained, r.Name)
	}
}

// versionOf returns a replica's own version, the first in its list of compatible versions.
func versionOf(versions string) string {
	own, _, _ := strings.Cut(versions, ",")
	return own
}

func (g *group) statusOf(ctx context.Context, r election.Replica) (*replica.Status, error) {
	resp, err := g.requestStatus(ctx, r)
	if err != nil {
		return nil, err
	}
	if name := resp.GetReplica().GetName(); name != r.Name {
		return nil, fmt.Errorf("%s at %s: the address now belongs to %q", r.Name, r.PeerAddr, name)
	}
	s := new(replica.Status)
	protostruct.Decode(s, resp.GetReplica())
	return s, nil
}

// requestStatus asks the peer port of r for its status.
func (g *group) requestStatus(ctx context.Context, r election.Replica) (resp *pb.StatusResponse, err error) {
	// callAdmin dials r, and passes a client of its Admin service.
	err = g.callAdmin(r, func(c pb.AdminClient) (err error) {
		resp, err = c.Status(ctx, &pb.StatusRequest{Group: g.name})
		return withPlainCause(err)
	})
	return resp, err
}

// failedDial matches gRPC's message about a failed dial, and captures the dialer's own error.
var failedDial = regexp.MustCompile(`Error while dialing: (?:dial tcp \S+: )?(?:connect: )?(.*)"$`)

// withPlainCause removes gRPC's internals from the errors that a frozen or stopped process causes.
func withPlainCause(err error) error {
	s := status.Convert(err)
	if s.Code() == codes.DeadlineExceeded {
		return status.Error(s.Code(), "no answer within --timeout")
	}
	if match := failedDial.FindStringSubmatch(s.Message()); match != nil {
		return status.Error(s.Code(), match[1])
	}
	return err
}
