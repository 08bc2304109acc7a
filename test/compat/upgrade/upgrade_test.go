//go:build unix

package upgrade

import (
	"context"
	"fmt"
	"math/rand/v2"
	"os"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/types/known/emptypb"

	"github.com/understudy-rpc/understudy/test/compat/upgrade/node"
)

func TestStoppedGroupOpensWhole(t *testing.T) { forEachOldBuild(t, openStoppedGroup) }

func openStoppedGroup(t *testing.T, old build) {
	t.Parallel()
	for name, tt := range map[string]struct {
		replicas int
		end      func(*shop)
	}{
		"graceful stop": {3, func(s *shop) { s.stop(s.members...) }},
		"crash":         {3, (*shop).killUnderLoad},
		"one replica":   {1, (*shop).killUnderLoad},
	} {
		t.Run(name, func(t *testing.T) {
			s := newShop(t, old, tt.replicas)
			tt.end(s)
			s.upgradeStopped(old)
			s.check("opened")

			s.watchEarlyTTLs()
			s.mirror.restart(newBuild)
			s.activate()
			s.finish()
		})
	}
}

// killUnderLoad kills all replicas while calls are in flight, and adds those that have succeeded to
// the rows that the group must have. It closes their client, which could otherwise resend them.
func (s *shop) killUnderLoad() {
	const workers, callsBeforeKill = 8, 200
	conn := s.dial()
	ctx, cancel := context.WithTimeout(s.t.Context(), timeout)
	defer cancel()

	var load sync.WaitGroup
	var calls atomic.Int64
	var succeeded [workers][]string
	isLoaded := make(chan struct{})
	for worker := range workers {
		load.Go(func() {
			for i := 0; ctx.Err() == nil; i++ {
				request := &node.Request{Name: fmt.Sprint("load-", worker, "-", i), JsonName: string(node.Counted)}
				if conn.Invoke(ctx, node.Do, request, new(emptypb.Empty), grpc.WaitForReady(true)) != nil {
					return
				}
				succeeded[worker] = append(succeeded[worker], request.GetName())
				if calls.Add(1) == callsBeforeKill {
					close(isLoaded)
				}
			}
		})
	}

	select {
	case <-isLoaded:
	case <-ctx.Done():
		s.t.Errorf("only %d calls have succeeded before the crash", calls.Load())
	}
	s.kill(s.members...)
	cancel()
	load.Wait()
	s.must(conn.Close())

	for _, key := range slices.Concat(succeeded[:]...) {
		s.want.Counts[key] = 1
	}
}

func TestSnapshotRestoresWhole(t *testing.T) { forEachOldBuild(t, restoreSnapshot) }

func restoreSnapshot(t *testing.T, old build) {
	s := newShop(t, old, 3)
	s.mustCtl(old, "snapshot", "save", node.Group, s.path("snapshot"))
	s.writeAndLoseAll()
	s.restore(s.path("snapshot"))
}

func TestEarlierPointOfTheArchiveRestoresWhole(t *testing.T) { forEachOldBuild(t, restoreEarlierPoint) }

func restoreEarlierPoint(t *testing.T, old build) {
	s := newShop(t, old, 3)
	_, point := s.awaitInSync()
	s.writeAndLoseAll()
	s.mustCtl(newBuild, "snapshot", "save", node.Group, s.path("snapshot"),
		"--from", s.path("archive"), "--before", fmt.Sprint(point.Executed+1))
	s.restore(s.path("snapshot"))
}

const lostBooking = "lost"

// writeAndLoseAll lets lostBooking reach the archive, and then loses the replicas and etcd.
func (s *shop) writeAndLoseAll() {
	s.add(node.Booking, lostBooking, longTTL)
	s.mirror.awaitEqual()
	s.mirror.kill()

	s.kill(s.members...)
	s.must(s.conn.Close())
	s.etcd.Kill()
	for _, m := range s.members {
		s.must(os.RemoveAll(s.path(m.name)))
	}
	s.startEtcd()
}

// restore starts the new build from a snapshot file, and runs the rest of the test.
func (s *shop) restore(file string) {
	s.flags = append(s.flags, "-no-bootstrap")
	s.start(newBuild, s.members...)
	s.mustCtl(newBuild, "snapshot", "restore", node.Group, file)
	s.mirror.restart(newBuild, "-mirror-accept", "0x"+s.status().ID)
	s.check("restored")
	if _, exists := s.state().Expiry[node.Bookings+" "+lostBooking]; exists {
		s.t.Error("the restored state has a later row")
	}

	s.watchEarlyTTLs()
	s.activate()
	s.finish()
}

func TestRollingUpgradeWithARollbackKeepsAllData(t *testing.T) {
	old := previousBuild()
	s := newShop(t, old, 3)
	first, second := s.members[0], s.members[1]

	s.underLoad("upgrade", func() {
		s.handOver(old, second)
		s.replace(first, newBuild)
		s.handOver(old, first)
	})
	s.check("a new primary with old backups")
	if out, err := s.ctl(newBuild, "finalize-upgrade", node.Group); err == nil {
		t.Fatalf("finalize-upgrade has succeeded beside old replicas: %s", out)
	}

	s.underLoad("rollback", func() {
		s.kill(first)
		s.start(old, first)
		s.awaitInSync()
	})
	s.check("rolled back")

	s.underLoad("second-upgrade", func() {
		for _, m := range s.members {
			s.replace(m, newBuild)
		}
	})
	s.mirror.restart(newBuild)
	s.check("upgraded")
	s.watchEarlyTTLs()
	s.underLoad("activation", func() { s.mustCtl(newBuild, "finalize-upgrade", node.Group) })
	s.activate() // changes nothing more

	s.stop(first)
	s.start(old, first)
	s.awaitExit(first)
	if !strings.Contains(s.log(first.name), "newer version of Understudy") {
		t.Error("the old build has not refused the activated group")
	}
	s.start(newBuild, first)
	s.finish()
}

// underLoad starts tasks and renews a TTL while f runs. No call may fail.
func (s *shop) underLoad(name string, f func()) {
	ctx, cancel := context.WithCancel(s.t.Context())
	var load sync.WaitGroup
	defer load.Wait()
	defer cancel()

	load.Go(func() {
		for i := 0; ctx.Err() == nil; i++ {
			s.add(node.Ended, fmt.Sprint(name, "-", i), 0)
			s.add(node.Booking, name, longTTL)
			time.Sleep(pollInterval)
		}
	})
	f()
}

// The log can end with a failed attempt, whose checksum is missing.
func TestCrashAmidTasksQuarantinesNoReplica(t *testing.T) { forEachOldBuild(t, crashAmidTasks) }

func crashAmidTasks(t *testing.T, old build) {
	const rounds, callsPerKind = 12, 40
	g := newGroup(t, "payouts", 1)
	g.flags = append(g.flags, "-receiver", g.dir)
	random := rand.New(rand.NewPCG(1, 2))

	for round := range rounds {
		g.start(old, g.members...)
		g.awaitInSync()

		ctx, cancel := context.WithCancel(t.Context())
		var load sync.WaitGroup
		for _, kind := range []node.Kind{node.Ended, node.Retrying, node.Booking} {
			load.Go(func() {
				for i := range callsPerKind {
					request := &node.Request{Name: fmt.Sprint(round, kind, i), JsonName: string(kind), Number: 20}
					_ = g.conn.Invoke(ctx, node.Do, request, new(emptypb.Empty)) // the crash fails some
				}
			})
		}
		time.Sleep(time.Duration(random.IntN(400)) * time.Millisecond)
		g.kill(g.members...)
		cancel()
		load.Wait()

		g.start(newBuild, g.members...)
		g.awaitInSync()
		g.stop(g.members...)
	}
}

// The new build replays such a call with another code. This test follows the step in UPGRADING.md.
func TestLogOfAnUnfrozenBuildOpensAfterAGracefulStop(t *testing.T) {
	const calls = 20
	g := newGroup(t, "quotes", 3)
	g.start(unfrozenBuild, g.members...)
	g.awaitInSync()
	if err := g.call(node.Retrying, "closed", 0); status.Code(err) != codes.Unavailable {
		t.Fatalf("the call has returned %v, want Unavailable", err)
	}
	for i := range calls {
		g.must(g.call(node.Ended, fmt.Sprint(i), 0))
	}
	g.kill(g.members...)

	g.upgradeStopped(unfrozenBuild)
	g.await(func() error {
		for _, m := range g.members {
			const step = "another version of Understudy; start that build again, stop it gracefully, and then upgrade"
			reason := m.report().Quarantine
			if !strings.Contains(reason, step) || !strings.Contains(g.log(m.name), step) {
				return fmt.Errorf("the log of %s and its quarantine, %q, must name the step", m.name, reason)
			}
		}
		return nil
	})
	g.stop(g.members...)

	g.start(unfrozenBuild, g.members...)
	g.awaitServing()
	g.stop(g.members...)
	g.upgradeStopped(unfrozenBuild)
	g.awaitInSync()

	counts := g.state().Counts
	for i := range calls {
		if n := counts[fmt.Sprint(i)]; n != 1 {
			t.Errorf("call %d has committed %d times, want 1", i, n)
		}
	}
}
