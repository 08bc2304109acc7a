//go:build unix

package shards

import (
	"fmt"
	"path/filepath"
	"testing"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/credentials/insecure"
	"google.golang.org/grpc/status"

	"github.com/understudy-rpc/understudy/internal/slot"
	"github.com/understudy-rpc/understudy/internal/testutil/process"
	pb "github.com/understudy-rpc/understudy/proto/understudy/v1"
)

// TestProcedures runs the commands of docs/guides/shards.md and of its runbook.
func TestProcedures(t *testing.T) {
	c := newDeployment(t)
	c.startGroups("bank.s1", "bank.s2")
	c.want(1, "no shard map", "shards list bank")
	c.want(1, "bank.s1: 2048 slots.*several keys.*Lists/Fill.*not confirmed", "shards init bank")
	c.want(0, "bank.s2: 2048 slots", "shards init bank --dry-run")
	c.want(3, "no group", "status bank")
	for range 2 {
		c.want(0, `bank.s1 +2048 .* 0-2047\nbank.s2 +2048 .* 2048-4095`, "shards init bank --yes")
	}
	c.want(0, `bank.s1 +healthy.* 2048\nbank.s2 +healthy.* 2048\n`, "groups")
	c.want(0, `bank.s1 +healthy`, "status bank")
	c.want(0, `2048 slots`, "status bank.s1")
	c.want(0, "", "shards move bank bank.s1 --key alice --key bob")
	c.want(0, "would move 1 slot .* from bank.s1 to bank.s2", "shards move bank bank.s2 --key alice --dry-run")
	c.want(0, `key "alice" is in slot \d+ of bank.s1`, "shards list bank --key alice")
	c.want(1, "not a group of this service", "shards balance bank other")
	conn := c.Dial("bank")
	wantRow := func(method, key, argument, want string) {
		t.Helper()
		if got, err := call(conn, method, key, argument); got != want || err != nil {
			t.Fatalf("%s(%s) = %q, %v; want %q", method, key, got, err, want)
		}
	}
	wantRow(methodPut, "alice", "saved", "")
	wantRow(methodPut, "bob", "saved", "")
	backup := filepath.Join(t.TempDir(), "backup")
	c.want(0, "saved bank.s1.*saved bank.s2", "shards save bank "+backup)

	t.Log("a mover has crashed after the source has ceded the slot")
	c.cede("bank.s1", "bob", "bank.s2")
	c.want(4, "moving 1 slot .* from bank.s1 to bank.s2", "shards list bank")
	c.want(1, "must be available", "shards save bank "+backup+"2")
	c.want(0, "moved 1 slot", "shards move bank")
	wantRow(methodPut, "bob", "newer", "")

	t.Log("a group is restored from a snapshot that precedes the move")
	id := c.Read("bank.s1").Group.ID
	c.killGroup("bank.s1")
	c.must(process.Poll(t.Context(), time.Minute, func() error {
		if s := c.Read("bank.s1"); len(s.Replicas) > 0 {
			return fmt.Errorf("%d replicas are still registered", len(s.Replicas))
		}
		return nil
	}))
	c.want(4, "bank.s1 +-", "shards list bank")
	for _, name := range replicaNames {
		c.start("bank.s1", name, 1)
	}
	c.want(0, "", fmt.Sprintf("snapshot restore bank.s1 %s/bank.s1.snap --replaces %x", backup, id))
	c.want(4, "no group serves slots .*shards adopt bank bank.s1", "shards list bank")
	c.want(4, "suspended", "status bank.s1")
	c.want(0, "0 of them without data, and delete 1 outdated", "shards adopt bank bank.s1 --yes")
	c.want(0, "", "shards list bank")
	c.awaitInSync("bank.s1")
	// The running client learns that the restore has discarded its write, and then continues.
	if _, err := call(conn, methodGet, "alice", ""); status.Code(err) != codes.DataLoss {
		t.Errorf("the first call after the restore returned %v, want DataLoss", err)
	}
	wantRow(methodGet, "alice", "", "saved")
	wantRow(methodGet, "bob", "", "newer")

	t.Log("etcd loses the map")
	c.Etcd.Kill()
	c.Etcd.Wipe()
	c.Etcd.Restart()
	wantRow(methodGet, "bob", "", "newer")
	for _, group := range []string{"bank.s1", "bank.s2"} {
		c.must(process.Poll(t.Context(), time.Minute, func() error {
			if s := c.Read(group); len(s.Replicas) < len(replicaNames) {
				return fmt.Errorf("%d replicas are registered", len(s.Replicas))
			}
			return nil
		}))
		c.want(0, "", "reattach "+group)
	}
	c.want(0, "", "shards init bank --yes")
	c.want(0, `key "bob" is in slot \d+ of bank.s2`, "shards list bank --key bob")
	conn = c.Dial("bank")
	wantRow(methodGet, "bob", "", "newer")
}

// cede performs only the first step of a move.
func (c *deployment) cede(group, key, to string) {
	s := c.Read(group)
	primary, _ := s.Locate(s.Primary)
	conn, err := grpc.NewClient(primary.PeerAddr, grpc.WithTransportCredentials(insecure.NewCredentials()))
	c.must(err)
	defer conn.Close()
	admin := pb.NewAdminClient(conn)
	info, err := admin.GetShard(c.t.Context(), &pb.GetShardRequest{Group: group})
	c.must(err)
	for _, s := range info.GetSlots() {
		if s.GetId() == uint32(slot.Of(key)) {
			_, err = admin.CedeSlots(c.t.Context(), &pb.CedeSlotsRequest{Group: group, To: to,
				Slots: []*pb.Slot{{Id: s.GetId(), Generation: s.GetGeneration() + 1}}})
			c.must(err)
		}
	}
}
