package tasks

import (
	"context"
	"errors"
	"fmt"
	"maps"
	"slices"
	"sync"
	"testing"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/credentials/insecure"
	"google.golang.org/protobuf/types/known/wrapperspb"

	"github.com/understudy-rpc/understudy"
	"github.com/understudy-rpc/understudy/election"
	"github.com/understudy-rpc/understudy/internal/mover"
	"github.com/understudy-rpc/understudy/internal/wire"
	"github.com/understudy-rpc/understudy/journal"
	pb "github.com/understudy-rpc/understudy/proto/understudy/v1"
	"github.com/understudy-rpc/understudy/understudytest"
)

const (
	numAccounts = 12 // enough to reach every shard
	groupSize   = 2
)

// transfer forgets its key when it ends, so each call that a client repeats reaches the receiver.
var transfer = understudy.NewTask[*text, *text]("transfer", understudy.UniqueKeys)

func transferOf(account int) understudy.Path {
	return understudy.Key(fmt.Sprint("account", account), "1")
}

// A deployment is a service with its own store. Each account has one transfer, and the receiver
// records the idempotency key of its first attempt. Any other key would pay that transfer again.
type deployment struct {
	t       *testing.T
	service *service
	root    *understudytest.Cluster // has the service's name, and perhaps no replicas
	groups  []*understudytest.Cluster
	clients int

	mu           sync.Mutex
	keys         map[string]string // by the task's key
	attempted    map[string]bool   // likewise, since the client last called
	losesAnswers bool
}

// deploy starts a service with the given shards, which have no slots yet, or else with one group.
func deploy(t *testing.T, shards ...string) *deployment {
	d := &deployment{t: t, service: new(service), keys: map[string]string{}, attempted: map[string]bool{}}
	options := []understudytest.Option{understudytest.Journals(journal.Sync), understudytest.Load(nil)}
	if len(shards) == 0 {
		d.root = d.release().Start(t, groupSize, options...)
		d.groups = append(d.groups, d.root)
		return d
	}

	d.root = d.release().Start(t, 0, options...)
	for _, name := range shards {
		d.addShard(name)
	}
	return d
}

func (d *deployment) release() understudytest.Release {
	return d.service.release(transfer.Handle(d.receive, nil))
}

func (d *deployment) receive(_ context.Context, key string, request *text) (*text, error) {
	d.mu.Lock()
	defer d.mu.Unlock()

	d.attempted[request.Value] = true
	if first, ok := d.keys[request.Value]; !ok {
		d.keys[request.Value] = key
	} else if key != first {
		d.t.Errorf("%s is paid twice: its key was %s, and is now %s", request.Value, first, key)
	}

	if d.losesAnswers {
		return nil, errors.New("connection reset")
	}
	return nil, nil
}

// payAll makes a new client request every transfer, and waits for an attempt of each. It returns
// their idempotency keys. If losesAnswers is set, the transfers stay pending.
func (d *deployment) payAll(losesAnswers bool) map[string]string {
	d.t.Helper()
	d.mu.Lock()
	d.losesAnswers = losesAnswers
	clear(d.attempted)
	d.mu.Unlock()

	d.clients++
	g := &group{service: d.service, t: d.t, conn: d.root.Dial(fmt.Sprint("client", d.clients))}
	defer g.conn.Close()
	for account := range numAccounts {
		key := transferOf(account)
		g.do(understudy.SplitKey(key)[0], func(ctx context.Context) {
			if !transfer.IsPending(ctx, key) {
				transfer.Start(ctx, key, wrapperspb.String(string(key)))
			}
		})
	}

	// Skip the backoff, because simulating its minutes would take most of the test's time.
	for range 100 {
		time.Sleep(300 * time.Millisecond)
		d.mu.Lock()
		attempted, keys := len(d.attempted), maps.Clone(d.keys)
		d.mu.Unlock()
		if attempted == numAccounts {
			return keys
		}
		for _, g := range d.groups {
			_, err := operate(d.t.Context(), g, retryPending, "transfer", "")
			d.must(err)
		}
	}
	d.t.Fatal("some transfers have had no attempt")
	return nil
}

func (d *deployment) must(err error) {
	d.t.Helper()
	if err != nil {
		d.t.Fatal(err)
	}
}

func (d *deployment) addShard(name string) *understudytest.Cluster {
	g := d.root.AddShard(name, groupSize)
	d.groups = append(d.groups, g)
	return g
}

func (d *deployment) dial(r election.Replica) (*grpc.ClientConn, error) {
	return grpc.NewClient("passthrough:///"+r.PeerAddr, grpc.WithContextDialer(d.root.Network().Dialer("operator")),
		grpc.WithTransportCredentials(insecure.NewCredentials()))
}

// admin returns a client of the current primary of g.
func (d *deployment) admin(g *understudytest.Cluster) pb.AdminClient {
	primary, _ := g.View().Replica(g.Replica(g.Primary()).Status().Name)
	conn, err := d.dial(primary)
	d.must(err)
	d.t.Cleanup(func() { conn.Close() })
	return pb.NewAdminClient(conn)
}

// finalize activates the build's protocol in each group that has an earlier one.
func (d *deployment) finalize() {
	d.t.Helper()
	for _, g := range d.groups {
		if g.View().Group.Protocol < wire.Protocol {
			d.must((&group{Cluster: g, t: d.t}).finalize(wire.Protocol))
			g.AwaitInSync(groupSize)
		}
	}
}

// upgrade deploys and activates each protocol up to the given one, because a running group cannot
// skip any.
func (d *deployment) upgrade(protocol uint32) {
	d.t.Helper()
	for wire.Protocol < protocol {
		useBuild(d.t, wire.Protocol+1)
		for _, g := range d.groups {
			d.must(g.Deploy(d.release()))
		}
		d.finalize()
	}
}

// adopt does what understudyctl shards adopt does. The drained groups need not respond.
func (d *deployment) adopt(g *understudytest.Cluster, drained ...string) error {
	m := mover.New(mover.Config{Service: d.root.Group(), Store: g.Store(), Dial: d.dial, Drained: drained,
		UnsentCalls: mover.SendCalls})
	defer m.Close()
	_, err := m.Adopt(d.t.Context(), g.Group())
	return err
}

// adoptAll starts with the given groups. An outdated record of theirs can name another owner.
func (d *deployment) adoptAll(first ...*understudytest.Cluster) {
	d.t.Helper()
	for _, g := range slices.Concat(first, d.groups) {
		d.must(d.adopt(g))
	}
}

func (d *deployment) save(g *understudytest.Cluster) []byte {
	snapshot, err := g.SaveSnapshot()
	d.must(err)
	return snapshot
}

// wipe kills the replicas of g, and loses their disks.
func wipe(g *understudytest.Cluster) {
	for i := range groupSize {
		g.Kill(i)
		g.LoseDisk(i)
	}
}

func startBackups(g *understudytest.Cluster) {
	for i := 1; i < groupSize; i++ {
		g.Start(i)
	}
	g.AwaitInSync(groupSize)
}

// restore starts a wiped group from a snapshot.
func (d *deployment) restore(g *understudytest.Cluster, snapshot []byte) {
	d.t.Helper()
	d.must(g.RestoreSnapshot(0, snapshot)())
	startBackups(g)
}

// replace wipes g, and replaces it with an empty group.
func (d *deployment) replace(g *understudytest.Cluster) {
	d.t.Helper()
	wipe(g)
	d.must(g.ReplaceGroup(0, g.View().Group.ID))
	startBackups(g)
}

// forget wipes g, and deletes its record.
func forget(g *understudytest.Cluster) {
	wipe(g)
	time.Sleep(time.Minute) // until the registrations have expired
	g.Store().Delete(g.Group())
}
