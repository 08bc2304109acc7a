package replica_test

import (
	"fmt"
	"slices"
	"testing"
	"testing/synctest"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/protobuf/types/known/wrapperspb"

	"github.com/understudy-rpc/understudy"
	"github.com/understudy-rpc/understudy/internal/protostruct"
	disks "github.com/understudy-rpc/understudy/journal"
	pb "github.com/understudy-rpc/understudy/proto/understudy/v1"
	"github.com/understudy-rpc/understudy/replica"
	"github.com/understudy-rpc/understudy/transport"
	"github.com/understudy-rpc/understudy/understudytest"
	"github.com/understudy-rpc/understudy/understudytest/simnet"
)

// admin connects to the Admin service on the peer port of replica i.
func (env *hostileEnv) admin(i int) pb.AdminClient {
	return pb.NewAdminClient(env.dial("operator", fmt.Sprintf("replica%d:2", i)))
}

// status fetches the status of replica i through the Admin service.
func (env *hostileEnv) status(i int) (st replica.Status) {
	env.t.Helper()
	resp, err := env.admin(i).Status(env.t.Context(), &pb.StatusRequest{Group: "test"})
	if err != nil {
		env.t.Fatal(err)
	}
	protostruct.Decode(&st, resp.GetReplica())
	return st
}

func TestAdminStatusAndHandover(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		s := newHostileEnv(t)
		s.checkServing()
		inSync := []string{"replica0", "replica1", "replica2"}
		for i, role := range []replica.Role{replica.RolePrimary, replica.RoleBackup, replica.RoleBackup} {
			st := s.status(i)
			if st.Role != role || st.NotReadyReason != "" || st.Executed == 0 || st.Ordered != st.Executed ||
				st.Sessions != 2 || st.Memory.Limit == 0 || !slices.Equal(st.InSync, inSync) {
				t.Errorf("replica %d: unexpected status %+v", i, st)
			}
		}
		_, err := s.admin(0).Status(t.Context(), &pb.StatusRequest{Group: "another"})
		wantStatus(t, "another group", err, codes.NotFound, "this is a replica of group")
		_, err = s.admin(1).Handover(t.Context(), &pb.HandoverRequest{Group: "test"})
		wantStatus(t, "a backup", err, codes.FailedPrecondition, "replica1 is not the primary")
		_, err = s.admin(0).Handover(t.Context(), &pb.HandoverRequest{Group: "test", To: "nobody"})
		wantStatus(t, "unknown successor", err, codes.FailedPrecondition, "nobody is not in-sync")
		resp, err := s.admin(0).Handover(t.Context(), &pb.HandoverRequest{Group: "test", To: "replica1"})
		if err != nil || resp.GetPrimary() != "replica1" || resp.GetEpoch() != s.c.View().Epoch {
			t.Errorf("Handover = %v, %v; want replica1 as primary in the current epoch", resp, err)
		}
		if st := s.status(1); st.Role != replica.RolePrimary || st.LastFailover.Epoch != s.c.View().Epoch {
			t.Errorf("successor status = %+v, want primary in the new epoch", st)
		}
	})
}

// After all replicas have lost their state, ReplaceGroup creates a new group on the chosen replica
// without a restart, and the others join it. It fails for a live group or a wrong ID.
func TestAdminReplaceGroup(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		s := newHostileEnv(t)
		replace := func(i int, id uint64) error {
			_, err := s.admin(i).ReplaceGroup(t.Context(), &pb.ReplaceGroupRequest{Group: "test", Replaces: id})
			return err
		}
		wantStatus(t, "live group", replace(1, s.group), codes.FailedPrecondition, "this replica has its state")
		for i := range 3 {
			s.c.Kill(i)
		}
		time.Sleep(5 * time.Second)
		for i := range 3 {
			s.c.Start(i)
		}
		time.Sleep(5 * time.Second)
		if st := s.status(1); st.Role != replica.RoleJoining || st.LastWarning.Text == "" {
			t.Errorf("status while the group is down = %+v, want joining with a warning", st)
		}
		wantStatus(t, "another group", replace(1, s.group+1), codes.FailedPrecondition, "the current group is")
		late := make(chan error)
		go func() { late <- replace(2, s.group) }()
		err := replace(1, s.group)
		other := <-late
		first := 1
		if err != nil {
			first, err, other = 2, other, err
		}
		wantStatus(t, "concurrent request", other, codes.FailedPrecondition, "the group was already replaced by")
		if st := s.status(first); err != nil || st.Role != replica.RolePrimary {
			t.Errorf("ReplaceGroup = %v with status %+v, want nil and primary", err, st)
		}
		if g := s.c.View().Group; !g.HasReplaced(s.group) {
			t.Errorf("stored group %+v has not replaced the old one", g)
		}
		s.c.AwaitInSync(3)
		wantStatus(t, "again", replace(0, s.group), codes.FailedPrecondition, "the current group is")
	})
}

// A replica whose journal belongs to the old group rejects ReplaceGroup and keeps running.
func TestAdminReplaceGroupRequiresEmptyJournal(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		s := newHostileEnv(t, understudytest.Journals(disks.Sync))
		s.c.Kill(2)
		s.c.AwaitInSync(2)
		for i := range 2 {
			s.c.Kill(i)
		}
		time.Sleep(5 * time.Second)
		s.c.Start(2)
		time.Sleep(5 * time.Second)
		_, err := s.admin(2).ReplaceGroup(t.Context(), &pb.ReplaceGroupRequest{Group: "test", Replaces: s.group})
		wantStatus(t, "with the old group's journal", err, codes.FailedPrecondition, "a new group needs an empty one")
		if st := s.status(2); st.Role != replica.RoleJoining {
			t.Errorf("role = %v, want joining", st.Role)
		}
	})
}

// The level of a running group can be raised to Stable, after which calls wait for all backups, and
// lowered again, after which only the calls that request Stable do.
func TestAdminSetLevel(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		s := newHostileEnv(t)
		took := func(opts ...grpc.CallOption) time.Duration {
			v := fmt.Sprint("timed ", len(s.wrote))
			start := time.Now()
			if err := s.good.Invoke(t.Context(), write, wrapperspb.String(v), new(wrapperspb.Int64Value),
				opts...); err != nil {
				t.Fatal(err)
			}
			s.wrote = append(s.wrote, v)
			return time.Since(start)
		}
		for _, to := range []string{"good", "replica0", "replica1"} { // a primary also reports what is stable
			s.c.Network().Slow(simnet.Link{From: "replica2", To: to}, 100*time.Millisecond)
		}
		if d := took(); d > 50*time.Millisecond {
			t.Errorf("call at Reflected took %v, want no wait for the slow backup", d)
		}
		setLevel := func(i int, l pb.Level) error {
			_, err := s.admin(i).Handover(t.Context(), &pb.HandoverRequest{Group: "test", To: "replica1", Level: l})
			return err
		}
		for _, l := range []pb.Level{pb.Level_LEVEL_STABLE + 1, -1} {
			wantStatus(t, l.String(), setLevel(0, l), codes.InvalidArgument, "unknown level")
		}
		if err := setLevel(0, pb.Level_LEVEL_STABLE); err != nil {
			t.Fatal(err)
		}
		if l := s.c.View().Group.Level; l != "Stable" {
			t.Errorf("stored level = %s, want Stable", l)
		}
		for range 3 { // including the first call after the handover
			if d := took(); d < 100*time.Millisecond {
				t.Errorf("call at Stable took %v, want it to wait for the slow backup", d)
			}
		}
		s.c.Kill(1)
		if d := took(); d < 100*time.Millisecond {
			t.Errorf("call after a failover took %v, want it to wait for the slow backup", d)
		}
		s.c.Start(1) // still configured with Reflected
		s.c.AwaitInSync(3)
		s.checkServing()

		if s.c.Primary() != 0 {
			if err := s.c.Replica(s.c.Primary()).Handover(t.Context(), "replica0"); err != nil {
				t.Fatal(err)
			}
		}
		if err := setLevel(0, pb.Level_LEVEL_REFLECTED); err != nil {
			t.Fatal(err)
		}
		time.Sleep(2 * time.Second) // until the slow backup has attached the session in the new epoch
		if d := took(); d > 50*time.Millisecond {
			t.Errorf("call after lowering the level took %v, want no wait for the slow backup", d)
		}
		if d := took(transport.CallLevel(understudy.Stable)); d < 100*time.Millisecond {
			t.Errorf("call that requests Stable took %v, want it to wait for the slow backup", d)
		}
		s.c.Kill(1) // the takeover needs the client again
		s.checkServingOn(0, 2)
	})
}
