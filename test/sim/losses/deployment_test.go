package losses

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"io"
	"log/slog"
	"os"
	"testing"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/credentials/insecure"
	"google.golang.org/protobuf/types/known/wrapperspb"

	"github.com/understudy-rpc/understudy"
	"github.com/understudy-rpc/understudy/election"
	"github.com/understudy-rpc/understudy/internal/mover"
	"github.com/understudy-rpc/understudy/internal/testutil/fakedisk"
	"github.com/understudy-rpc/understudy/journal"
	pb "github.com/understudy-rpc/understudy/proto/understudy/v1"
	"github.com/understudy-rpc/understudy/replica"
	"github.com/understudy-rpc/understudy/understudytest"
	"github.com/understudy-rpc/understudy/understudytest/simnet"
)

// A deployment is a shop that loses data, and a ledger that does not.
type deployment struct {
	*world
	t   *testing.T
	way way

	shop, ledger *understudytest.Cluster
	far          *understudytest.Cluster // the shop's second shard, or nil
	disks        []*fakedisk.Disk        // of the replicas of shop
	client       *grpc.ClientConn        // has begun the work
	dialed       int
	checkoutPaid context.Context // done once the provider has received a payment of Checkout
}

func host(i int) string { return fmt.Sprint("shop-replica", i) }

func deploy(t *testing.T, w way, hasShards, isOrdinary bool) *deployment {
	d := &deployment{t: t, way: w, disks: make([]*fakedisk.Disk, cmp.Or(w.replicas, 3)),
		world: &world{isOrdinary: isOrdinary, resumed: make(chan struct{}), checkoutAnswered: make(chan struct{}),
			payments: map[string]map[string]bool{}}}
	d.checkoutPaid, d.reportCheckout = context.WithCancel(context.Background())
	for i := range d.disks {
		d.loseDisk(i)
		t.Cleanup(func() { d.disks[i].Crash() })
	}

	opts := []understudytest.Option{understudytest.Load(nil)}
	if os.Getenv("UNDERSTUDY_LOG") != "" {
		opts = append(opts, understudytest.Logger(slog.New(slog.NewTextHandler(t.Output(), nil))))
	}
	release := d.release(original)
	d.ledger = release.Start(t, 1, append(opts, understudytest.Name("ledger"))...)
	d.shop = release.Start(t, len(d.disks), append(opts, understudytest.Name("shop"), understudytest.Beside(d.ledger),
		understudytest.EachReplica(d.optionsOf))...)

	if hasShards {
		d.shop.InitShards()
		d.far = d.shop.AddShard("far", 1)
		keys := []understudy.Path{understudy.Key(farKey(freshWork.name))}
		for _, k := range kinds {
			keys = append(keys, understudy.Key(farKey(k.name)))
		}
		d.far.TakeKeys(keys...)
	}

	if w.backupVersion != original {
		d.upgrade(w.backupVersion, 1, 2)
	}
	return d
}

func (d *deployment) optionsOf(name string) []replica.Option {
	for i, disk := range d.disks {
		if name != host(i) || d.way.isInMemory {
			continue
		}
		opts := []replica.Option{replica.WithJournal(disk.Open()), replica.WithFailureTimeout(time.Second)}
		if d.way.isPassive && i > 0 {
			opts = append(opts, replica.WithPassive(replica.Warm))
		}
		if d.way.hasQuorum {
			opts = append(opts, replica.WithQuorumCommit())
		}
		return opts
	}
	return nil
}

func (d *deployment) must(err error) {
	d.t.Helper()
	if err != nil {
		d.t.Fatal(err)
	}
}

func (d *deployment) dial(c *understudytest.Cluster) *grpc.ClientConn {
	d.dialed++
	return c.Dial(fmt.Sprint("client", d.dialed))
}

func (d *deployment) count(c *understudytest.Cluster, key string) int64 {
	d.t.Helper()
	conn := d.dial(c)
	defer conn.Close()
	ctx, cancel := context.WithTimeout(d.t.Context(), time.Minute)
	defer cancel()

	n := new(count)
	d.must(conn.Invoke(ctx, methods+"Get", wrapperspb.String(key), n))
	return n.Value
}

// beginWork makes every kind of work pending, and returns just before it is due.
func (d *deployment) beginWork() {
	// The hastened task begins early, so that its next attempt is minutes away after the recovery.
	const attempts = 10
	d.dueAt = time.Now().Add(3 * time.Second)
	d.client = d.dial(d.shop)
	d.must(call(d.t.Context(), d.client, "Begin", hastenedTask))
	for range attempts {
		time.Sleep(100 * time.Millisecond)
		d.hastenTasks()
	}
	time.Sleep(100 * time.Millisecond)

	for _, k := range kinds {
		switch {
		case k.name == hastenedTask:
		case k.begin != nil:
			d.must(call(d.t.Context(), d.client, "Begin", k.name))
		default:
			go d.callInBackground(k)
		}
		time.Sleep(50 * time.Millisecond)
	}
	time.Sleep(time.Until(d.dueAt) - 50*time.Millisecond)
}

// callInBackground makes a call whose outcome only the counts show, because its client is killed.
func (d *deployment) callInBackground(k kind) {
	ctx, cancel := context.WithTimeout(d.t.Context(), time.Hour) // a primary-only handler gets this deadline
	defer cancel()
	if k.method != "Watch" {
		_ = call(ctx, d.client, k.method, k.name)
		return
	}

	stream, err := d.client.NewStream(ctx, &grpc.StreamDesc{ServerStreams: true}, methods+k.method)
	if err == nil && stream.SendMsg(wrapperspb.String(k.name)) == nil && stream.CloseSend() == nil {
		_ = stream.RecvMsg(new(empty))
	}
}

// runWork lets the work run. It is so quick that the primary evicts no backup meanwhile.
func (d *deployment) runWork() {
	time.Sleep(time.Until(d.dueAt))
	close(d.resumed)
	if !d.way.isExact {
		// The command's answer would wait for an isolated backup.
		ctx, cancel := context.WithTimeout(d.t.Context(), 10*time.Millisecond)
		defer cancel()
		_, _ = d.operate(ctx, retryPending)
	}
	time.Sleep(200 * time.Millisecond)

	for _, k := range kinds {
		if !d.way.isExact && !k.onlyPosts && d.paid(k.name) != 1 {
			d.t.Fatalf("%s: has not paid before the loss", k.name)
		}
	}
}

// crash kills replicas of the shop at the same instant, and also the client.
func (d *deployment) crash(replicas ...int) {
	d.shop.Network().Kill("client1")
	for _, i := range replicas {
		d.shop.Crash(i)
		d.disks[i].Crash()
	}
	for _, i := range replicas {
		d.shop.Kill(i)
	}
	_ = d.client.Close() // its host is dead
}

func (d *deployment) loseDisk(i int) { d.disks[i] = fakedisk.NewUnlimited(journal.Sync, 0) }

// startEmpty starts replicas with empty disks, and waits until all of the shop's are in-sync.
func (d *deployment) startEmpty(replicas ...int) {
	for _, i := range replicas {
		d.loseDisk(i)
		d.shop.Start(i)
	}
	d.shop.AwaitInSync(len(d.disks))
}

// registrationsExpire is how long the store takes to forget the replicas that have crashed.
const registrationsExpire = 35 * time.Second

func (d *deployment) restoreWith(restore func() (wait func() error)) {
	d.runWork()
	d.crash(0, 1, 2)
	d.loseDisk(0)
	d.must(restore()())
	d.startEmpty(1, 2)
}

func (d *deployment) restoreSnapshot() {
	snapshot, err := d.shop.SaveSnapshot()
	d.must(err)
	d.restoreWith(func() func() error { return d.shop.RestoreSnapshot(0, snapshot) })
}

func (d *deployment) restoreJournal() {
	old := d.disks[0].Snapshot()
	defer old.Crash()
	d.restoreWith(func() func() error { return d.shop.RestoreJournal(0, old.Open()) })
}

// restoreAllShards needs no pause of the outboxes, because no call is on its way to the far shard.
func (d *deployment) restoreAllShards() {
	snapshot, err := d.far.SaveSnapshot()
	d.must(err)
	d.restoreSnapshot()
	d.far.Kill(0)
	d.must(d.far.RestoreSnapshot(0, snapshot)())
}

// replaceGroup continues with the rows of an evicted replica that has kept running.
func (d *deployment) replaceGroup() {
	id := d.shop.View().Group.ID
	d.isolate(2)
	d.shop.Link(2).Partition()
	time.Sleep(5 * time.Second)
	d.runWork()
	d.crash(0, 1)
	time.Sleep(registrationsExpire)
	d.shop.Link(2).Heal()
	d.heal(2)
	d.must(d.shop.ReplaceGroup(2, id))
	d.startEmpty(0, 1)
}

// isolate cuts the link from the primary to a backup.
func (d *deployment) isolate(i int) {
	d.shop.Network().Partition(simnet.Link{From: host(0), To: host(i)})
}
func (d *deployment) heal(i int) { d.shop.Network().Heal(simnet.Link{From: host(0), To: host(i)}) }

// acceptStaleJournals rolls back the volumes of the in-sync replicas. An evicted one has the proof.
func (d *deployment) acceptStaleJournals() {
	old := []*fakedisk.Disk{d.disks[0].Snapshot(), d.disks[1].Snapshot()}
	d.runWork()
	time.Sleep(10 * time.Second)
	d.crash(2)
	time.Sleep(10 * time.Second)
	d.crash(0, 1)
	time.Sleep(registrationsExpire)

	copy(d.disks, old)
	for _, i := range []int{2, 0, 1} {
		d.shop.Start(i)
		time.Sleep(time.Second)
	}
	time.Sleep(15 * time.Second)
	d.must(d.shop.AcceptStale())
	d.shop.AwaitInSync(3)
}

// acceptOnlyJournal rolls back a volume to before the watermark that a graceful stop records.
func (d *deployment) acceptOnlyJournal() {
	old := d.disks[0].Snapshot()
	d.runWork()
	d.crash()
	d.shop.Stop(0)
	d.disks[0].Crash()
	d.disks[0] = old
	d.shop.Start(0)
	time.Sleep(registrationsExpire)
	d.must(d.shop.AcceptStale())
}

// force makes replica 2 continue without the journals of the others.
func (d *deployment) force() {
	time.Sleep(registrationsExpire)
	d.shop.Start(2)
	time.Sleep(15 * time.Second)
	d.must(d.shop.ForceRecover(0, 1))
}

func (d *deployment) forceWithoutTwo() {
	d.isolate(2)
	d.runWork()
	d.crash(0, 1, 2)
	d.heal(2)
	d.force()
	d.startEmpty(0, 1)
}

func (d *deployment) forceWithCopy() {
	old := d.disks[2].Copy()
	d.runWork()
	d.crash(0, 1, 2)
	d.disks[2] = old
	d.force()
	d.startEmpty(0, 1)
}

// copyDirectory moves the only replica to a new disk while the work becomes due.
func (d *deployment) copyDirectory() {
	d.crash(0)
	d.disks[0] = d.disks[0].Copy()
	d.runWork()
	time.Sleep(registrationsExpire)
	d.shop.Start(0)
}

func (d *deployment) dialPeer(r election.Replica) (*grpc.ClientConn, error) {
	return grpc.NewClient("passthrough:///"+r.PeerAddr, grpc.WithContextDialer(d.shop.Network().Dialer("operator")),
		grpc.WithTransportCredentials(insecure.NewCredentials()))
}

// adopt makes the shards serve their slots again, and ends the delay of the hastened task.
func (d *deployment) adopt() {
	d.shop.Primary()
	if d.far != nil {
		m := mover.New(mover.Config{Service: "shop", Store: d.shop.Store(), Dial: d.dialPeer,
			UnsentCalls: mover.SendCalls})
		defer m.Close()
		for _, g := range []*understudytest.Cluster{d.shop, d.far} {
			_, err := m.Adopt(d.t.Context(), g.Group())
			d.must(err)
		}
	}
	time.Sleep(time.Second)
	d.hastenTasks()
}

func (d *deployment) hastenTasks() {
	_, err := d.operate(d.t.Context(), retryPending)
	d.must(err)
}

// deadLetters returns the method of each dead call, and the key of each dead timer or task.
func (d *deployment) deadLetters() (letters []string) {
	all, err := d.operate(d.t.Context(), listDead)
	d.must(err)
	for _, letter := range all {
		letters = append(letters, cmp.Or(letter.GetMethod(), string(letter.GetKey())))
	}
	return letters
}

const (
	listDead     = pb.DeadLetterAction_DEAD_LETTER_ACTION_UNSPECIFIED
	retryDead    = pb.DeadLetterAction_DEAD_LETTER_ACTION_RETRY
	retryPending = pb.DeadLetterAction_DEAD_LETTER_ACTION_RETRY_PENDING
)

// operate does what understudyctl dead-letters does for the shop.
func (d *deployment) operate(ctx context.Context, action pb.DeadLetterAction) (all []*pb.DeadLettersResponse, _ error) {
	d.shop.Primary()
	view := d.shop.View() // a deposed replica may still act as the primary
	primary, _ := view.Locate(view.Primary)
	conn, err := d.dialPeer(primary)
	d.must(err)
	defer conn.Close()

	stream, err := pb.NewAdminClient(conn).DeadLetters(ctx, &pb.DeadLettersRequest{Group: "shop", Action: action})
	for err == nil {
		var letter *pb.DeadLettersResponse
		if letter, err = stream.Recv(); err == nil {
			all = append(all, letter)
		}
	}
	if errors.Is(err, io.EOF) {
		return all, nil
	}
	return all, err
}
