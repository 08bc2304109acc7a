package tasks

import (
	"crypto/sha256"
	"flag"
	"fmt"
	"maps"
	"math/rand/v2"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"github.com/understudy-rpc/understudy"
	"github.com/understudy-rpc/understudy/internal/wire"
	pb "github.com/understudy-rpc/understudy/proto/understudy/v1"
	"github.com/understudy-rpc/understudy/understudytest"
)

var histories = flag.Int("histories", 6, "the number of seeds of TestTasksKeepTheirKeysThroughRandomHistories")

// keysOfProtocol2 returns the idempotency keys that a build without service IDs computes.
func keysOfProtocol2() map[string]string {
	keys := map[string]string{}
	for account := range numAccounts {
		key := string(transferOf(account))
		sum := sha256.Sum256(fmt.Appendf(nil, "4:test8:transfer%d:%s", len(key), key))
		keys[key] = fmt.Sprintf("%x", sum[:16])
	}
	return keys
}

func wantDistinct(t *testing.T, a, b map[string]string) {
	t.Helper()
	for task, key := range a {
		if b[task] == key {
			t.Errorf("both services have the key %s for %s", key, task)
		}
	}
}

func TestTwoDeploymentsHaveDifferentKeys(t *testing.T) {
	t.Parallel()
	for name, shards := range map[string][]string{"one group": nil, "shards": {"s1", "s2"}} {
		t.Run(name, func(t *testing.T) {
			inBubble(t, func(t *testing.T) {
				pay := func() map[string]string {
					d := deploy(t, shards...)
					if shards != nil {
						d.root.InitShards()
					}
					return d.payAll(false)
				}
				wantDistinct(t, pay(), pay())
			})
		})
	}
}

// A history applies random events to a deployment.
type history struct {
	*deployment
	rand      *rand.Rand
	isSharded bool

	// Each backup has a snapshot of every group, in the order of deployment.groups. For a group
	// that was added later, that is its first state.
	backups [][][]byte
}

var events = []struct {
	name  string
	apply func(h *history, i int) // i selects a group
}{
	{"back up", func(h *history, _ int) { h.backUp() }},
	{"hand over", func(h *history, i int) {
		g := h.groups[i]
		h.must(g.Replica(g.Primary()).Handover(h.t.Context(), ""))
		g.AwaitInSync(groupSize)
	}},
	{"cut the power", func(h *history, i int) {
		h.groups[i].PowerCut(0, 1)
		h.groups[i].Start(0)
		startBackups(h.groups[i])
	}},
	{"restore", func(h *history, i int) {
		wipe(h.groups[i])
		h.restore(h.groups[i], h.anyBackup()[i])
		h.resume(h.groups[i])
	}},
	{"lose the state", func(h *history, i int) {
		h.replace(h.groups[i])
		h.resume(h.groups[i])
	}},
	{"lose a shard and its record", func(h *history, i int) {
		if g := h.groups[i]; g != h.root { // whose record has the shard map
			forget(g)
			g.Start(0)
			startBackups(g)
			h.resume(g)
		}
	}},
	{"add a shard", func(h *history, _ int) {
		first := h.save(h.addShard(fmt.Sprint("added", len(h.groups))))
		for i := range h.backups {
			h.backups[i] = append(h.backups[i], first)
		}
		h.moveTo(len(h.groups) - 1)
	}},
	{"move", (*history).moveTo},
	{"lose etcd, and reattach", func(h *history, _ int) {
		var primaries []pb.AdminClient
		for _, g := range h.groups {
			primaries = append(primaries, h.admin(g))
		}
		h.root.Store().Restore(nil)
		time.Sleep(5 * time.Second)
		for i, g := range h.groups {
			_, err := primaries[i].Reattach(h.t.Context(), &pb.ReattachRequest{Group: g.Group()})
			h.must(err)
			g.AwaitInSync(groupSize)
		}
		h.rebuildMap()
	}},
	{"lose etcd and all disks", func(h *history, _ int) {
		for _, g := range h.groups {
			wipe(g)
		}
		h.root.Store().Restore(nil)
		for i, snapshot := range h.anyBackup() {
			h.restore(h.groups[i], snapshot)
		}
		h.finalize()
		h.rebuildMap()
		h.resume()
	}},
}

func (h *history) backUp() {
	var snapshots [][]byte
	for _, g := range h.groups {
		snapshots = append(snapshots, h.save(g))
	}
	h.backups = append(h.backups, snapshots)
}

func (h *history) anyBackup() [][]byte { return h.backups[h.rand.IntN(len(h.backups))] }

// moveTo splits the service if necessary, and moves some accounts to group i.
func (h *history) moveTo(i int) {
	if !h.isSharded {
		h.root.InitShards()
		h.isSharded = true
	}
	var keys []understudy.Path
	for range numAccounts / 2 {
		keys = append(keys, transferOf(h.rand.IntN(numAccounts)))
	}
	h.groups[i].TakeKeys(keys...)
}

func (h *history) rebuildMap() {
	if h.isSharded {
		h.root.InitShards()
	}
}

// resume makes the shards serve their slots again, beginning with the given ones.
func (h *history) resume(first ...*understudytest.Cluster) {
	if h.isSharded {
		h.adoptAll(first...)
	}
}

// After each event, a client repeats all its calls. The receiver checks every attempt's key.
func TestTasksKeepTheirKeysThroughRandomHistories(t *testing.T) {
	for seed := range uint64(*histories) {
		for name, isOld := range map[string]bool{"new": false, "protocol2": true} {
			t.Run(fmt.Sprint(name, "/", seed), func(t *testing.T) {
				synctest.Test(t, func(t *testing.T) { runHistory(t, seed, isOld) })
			})
		}
	}
}

func runHistory(t *testing.T, seed uint64, isOld bool) {
	const length = 10
	newest := wire.Protocol
	if isOld {
		useBuild(t, 2)
	}

	h := &history{rand: rand.New(rand.NewPCG(seed, 0)), isSharded: seed%2 == 1}
	if h.isSharded {
		h.deployment = deploy(t, "s1", "s2")
	} else {
		h.deployment = deploy(t)
	}
	h.backUp() // before any slot has a record
	h.rebuildMap()

	if keys := h.payAll(true); !isOld {
		wantDistinct(t, keys, keysOfProtocol2())
	} else if want := keysOfProtocol2(); !maps.Equal(keys, want) {
		t.Errorf("the keys are %v, want %v", keys, want)
	}

	upgradeAt := h.rand.IntN(length / 2)
	for step := range length {
		if isOld && step == upgradeAt {
			t.Log("upgrade")
			h.upgrade(newest)
		}

		event := events[h.rand.IntN(len(events))]
		i := h.rand.IntN(len(h.groups))
		t.Logf("%s: %s", h.groups[i].Group(), event.name)
		event.apply(h, i)
		h.payAll(h.rand.IntN(2) == 0)
	}
}

// No record of a slot remains, and no group from the service's creation.
func TestAddedShardKeepsTheKeysOfADrainedGroup(t *testing.T) {
	newest := wire.Protocol
	for _, protocol := range []uint32{2, newest} {
		synctest.Test(t, func(t *testing.T) {
			useBuild(t, protocol)
			d := deploy(t)
			d.payAll(true)
			d.upgrade(newest)

			added := d.addShard("added")
			d.root.InitShards()
			d.root.Balance(added)
			d.root.Drain()
			wipe(d.root)
			d.groups = d.groups[1:]

			d.replace(added)
			d.must(d.adopt(added, d.root.Group()))
			d.payAll(false)
		})
	}
}

// The service is created again after a total loss, and a snapshot is only then restored into it.
func TestRestoredSlotsKeepTheirKeysInAnotherService(t *testing.T) {
	inBubble(t, func(t *testing.T) {
		old := deploy(t)
		want := old.payAll(true)
		snapshot := old.save(old.root)

		d := deploy(t)
		added := d.addShard("added")
		d.root.InitShards()
		wipe(d.root)
		d.restore(d.root, snapshot)
		d.adoptAll()
		d.root.Balance(added)
		if got := d.payAll(true); !maps.Equal(got, want) {
			t.Errorf("the keys are %v, want %v", got, want)
		}

		// An operator looks a task up at the receiver by the key that the list shows.
		listed, err := operate(t.Context(), added, listPending, "", "")
		if err != nil || len(listed) == 0 {
			t.Fatalf("the added shard lists %v, %v; want some tasks", listed, err)
		}
		for _, task := range listed {
			if got, want := task.GetIdempotencyKey(), want[string(task.GetKey())]; got != want {
				t.Errorf("%s is listed with the key %s, want %s", task.GetKey(), got, want)
			}
		}
	})
}

func wantRefusal(t *testing.T, err error, remedy string) {
	t.Helper()
	if err == nil || !strings.Contains(err.Error(), remedy) {
		t.Fatalf("got the error %v, want one with %q", err, remedy)
	}
}

func TestAdoptionOfEmptySlotsNeedsTheServiceID(t *testing.T) {
	inBubble(t, func(t *testing.T) {
		d := deploy(t, "s1")
		request := &pb.AdoptSlotsRequest{Group: d.groups[0].Group(), Slots: []*pb.Slot{{Generation: 1}}}
		_, err := d.admin(d.groups[0]).AdoptSlots(t.Context(), request)
		wantRefusal(t, err, "newer understudyctl")
	})
}

// Without its record, a replaced group starts with the protocol before the newest.
func TestShardAtProtocol2RefusesAServiceID(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		useBuild(t, 3)
		d := deploy(t, "s1", "s2")
		d.root.InitShards()
		d.payAll(true)

		lost := d.groups[1]
		id := lost.View().Group.ID
		forget(lost)
		d.must(lost.ReplaceGroup(0, id))
		startBackups(lost)
		wantRefusal(t, d.adopt(lost), "finalize-upgrade "+lost.Group())

		d.finalize()
		d.must(d.adopt(lost))
		d.payAll(false)
	})
}

func TestServiceWithoutItsStateAndItsRecordIsNew(t *testing.T) {
	inBubble(t, func(t *testing.T) {
		d := deploy(t)
		before := d.payAll(false)
		forget(d.root)
		clear(d.keys)

		d.root.Start(0)
		startBackups(d.root)
		wantDistinct(t, before, d.payAll(false))
	})
}

// The previous release could run such a shard, and would compute other keys from the ID.
func TestShardAtProtocol3RefusesTheIDOfMarkedKeys(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		useBuild(t, 4)
		d := deploy(t, "s1", "s2")
		d.root.InitShards()
		d.payAll(true)

		lost := d.groups[1]
		id := lost.View().Group.ID
		forget(lost)
		d.must(lost.ReplaceGroup(0, id))
		startBackups(lost)
		wantRefusal(t, d.adopt(lost), "finalize-upgrade "+lost.Group())

		d.finalize()
		d.must(d.adopt(lost))
		d.payAll(false)
	})
}
