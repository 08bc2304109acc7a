package tasks

import (
	"context"
	"encoding/json"
	"flag"
	"fmt"
	"maps"
	"math/rand/v2"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/credentials/insecure"
	"google.golang.org/protobuf/types/known/wrapperspb"

	"github.com/understudy-rpc/understudy"
	"github.com/understudy-rpc/understudy/internal/format"
	"github.com/understudy-rpc/understudy/internal/wire"
	pb "github.com/understudy-rpc/understudy/proto/understudy/v1"
	"github.com/understudy-rpc/understudy/understudytest"
)

var ttlSeeds = flag.Uint64("ttl-seeds", 2, "the number of histories of TestTTLsEndOnTimeWithATinyWindow")

// holdKey keeps a key locked for d.
func (g *group) holdKey(key string, d time.Duration) error {
	return g.try(keyed, key, func(ctx context.Context) {
		_, _ = understudy.SideEffect(ctx, "hold", func(context.Context) ([]byte, error) { // cannot fail
			time.Sleep(d)
			return nil, nil
		})
	})
}

func TestTaskDoesNotWaitForTTLsWhoseLagIsReported(t *testing.T) {
	inBubble(t, func(t *testing.T) {
		echo := func(_ context.Context, _ string, request *text) (*text, error) { return request, nil }
		g := start(t, declare(payout.Handle(echo, record)), understudytest.TinyTTLWindow())
		for root, term := range map[string]time.Duration{"held": time.Second, "free": 2 * time.Second} {
			g.do(root, func(ctx context.Context) {
				for i := range 10 {
					rows.Put(ctx, understudy.Key(root, i), wrapperspb.String("row"), understudy.TTL(term))
				}
			})
		}
		released := make(chan error)
		go func() { released <- g.holdKey("held", 5*time.Second) }()

		time.Sleep(4 * time.Second)
		g.wantRow(understudy.Key("free", 0), "row") // the stated limit: it waits behind the held ones
		if got := g.timers(); got.Pending != 20 || got.Lag < 2900*time.Millisecond {
			t.Errorf("the timers are %+v, want 20 pending and a lag of 3 s", got)
		}
		g.must(g.startTask(payout, "ann/1"))
		time.Sleep(50 * time.Millisecond)
		g.wantRow("ann/1", "ann/1;")

		g.must(<-released)
		time.Sleep(10 * time.Second) // the held ones get a grace period
		g.wantRow(understudy.Key("free", 0), "")
		if got := g.timers(); got.Pending != 1 || got.Lag != 0 {
			t.Errorf("the timers are %+v, want only the TTL of the ended task", got)
		}
	})
}

// Each history has every kind of event, in a random order. Those with odd seeds have two shards
// and moves, and the others have restores. The test changes wire.Protocol, so it is not parallel.
func TestTTLsEndOnTimeWithATinyWindow(t *testing.T) {
	for seed := range *ttlSeeds {
		t.Run(fmt.Sprint(seed), func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) { runTTLHistory(t, seed) })
		})
	}
}

const (
	ttlRoots, ttlRowsPerRoot = 6, 8

	maxTTLTerm = 6 * time.Second
	// maxTTLLag is how late a TTL may end if no event has occurred since it was set.
	maxTTLLag = 100 * time.Millisecond
	// maxTTLGrace is how long after an event the TTLs from before it may end.
	maxTTLGrace = maxTTLTerm + 2*time.Second
)

// An expectedRow is a row that was written, and has not been seen to end.
type expectedRow struct {
	value    string
	due      time.Time // zero without a TTL
	deadline time.Time // by which it must have ended
}

// A ttlHistory writes rows, disturbs their service, and compares it with a model.
type ttlHistory struct {
	*group
	random   *rand.Rand
	shards   []*understudytest.Cluster
	deployed understudytest.Release
	model    map[understudy.Path]expectedRow
	writes   int
	expired  int
}

func runTTLHistory(t *testing.T, seed uint64) {
	newest := wire.Protocol
	defer func() { wire.Protocol = newest }()
	wire.Protocol = 2

	h := &ttlHistory{
		group: start(t, nil, understudytest.TinyTTLWindow()), random: rand.New(rand.NewPCG(seed, 0)),
		model: map[understudy.Path]expectedRow{},
	}
	h.shards = []*understudytest.Cluster{h.Cluster}
	h.deployed = h.release()
	events := []func(){h.failOver, h.failOver, h.handOver, h.hold, h.migrate, h.activate}
	if seed%2 == 1 {
		h.InitShards()
		h.shards = append(h.shards, h.AddShard("second", 3))
		events = append(events, h.move, h.move, h.move)
	} else {
		events = append(events, h.restore, h.restore)
	}
	h.random.Shuffle(len(events), func(i, j int) { events[i], events[j] = events[j], events[i] })

	for _, event := range events {
		h.work(2 * time.Second)
		event()
		h.allowGrace()
		h.work(2 * time.Second)

		// The next event could make a new primary find a TTL that this one has lost.
		for range 4 {
			time.Sleep(maxTTLGrace / 4)
			h.check()
		}
	}

	if h.expired < 100 {
		t.Errorf("only %d TTLs have ended", h.expired)
	}
	for _, shard := range h.shards {
		wantEqualReplicas(t, shard)
	}
}

// work writes and checks rows for d.
func (h *ttlHistory) work(d time.Duration) {
	for end := time.Now().Add(d); time.Now().Before(end); {
		for range 3 {
			h.write()
		}
		time.Sleep(time.Duration(h.random.Int64N(int64(time.Second))))
		h.check()
	}
}

// write sets, renews or cancels the TTLs of some rows of one root. They end together.
func (h *ttlHistory) write() {
	root := fmt.Sprint("root", h.random.IntN(ttlRoots))
	var keys []understudy.Path
	for _, i := range h.random.Perm(ttlRowsPerRoot)[:1+h.random.IntN(ttlRowsPerRoot)] {
		keys = append(keys, understudy.Key(root, i))
	}
	h.writes++
	row := expectedRow{value: fmt.Sprint("write", h.writes)}

	// A row without a TTL shows whether its former TTL ends again.
	var opts []understudy.PutOption
	term := time.Duration(1+h.random.Int64N(maxTTLTerm.Milliseconds())) * time.Millisecond
	if h.random.IntN(5) > 0 {
		opts = append(opts, understudy.TTL(term))
	}

	value := wrapperspb.String(row.value)
	reply, err := h.call(keyed, root, func(ctx context.Context) (string, error) {
		for _, key := range keys {
			rows.Put(ctx, key, value, opts...)
		}
		return understudy.Now(ctx).Format(time.RFC3339Nano), nil
	})
	h.must(err)
	now, err := time.Parse(time.RFC3339Nano, reply)
	h.must(err)

	if len(opts) > 0 {
		row.due = now.Add(term).Truncate(time.Microsecond)
		row.deadline = row.due.Add(maxTTLLag)
	}
	for _, key := range keys {
		h.model[key] = row
	}
}

// allowGrace lets the existing TTLs end late, because an event has just ended.
func (h *ttlHistory) allowGrace() {
	deadline := time.Now().Add(maxTTLGrace - maxTTLLag)
	for key, row := range h.model {
		row.deadline = deadline
		h.model[key] = row
	}
}

// A listing has the rows of one root at one time.
type listing struct {
	Now  time.Time
	Rows map[understudy.Path]string
}

func (h *ttlHistory) list(root string) (l listing) {
	reply, err := h.call(keyed, root, func(ctx context.Context) (string, error) {
		found := listing{understudy.Now(ctx), map[understudy.Path]string{}}
		for key, row := range rows.Scan(ctx, understudy.Key(root)) {
			found.Rows[key] = strings.ToLower(row.Value) // as before the migration
		}
		encoded, err := json.Marshal(found)
		return string(encoded), err
	})
	h.must(err)
	h.must(json.Unmarshal([]byte(reply), &l))
	return l
}

// check compares all rows and the status with the model, and removes the ended rows from it.
func (h *ttlHistory) check() {
	for i := range ttlRoots {
		root := fmt.Sprint("root", i)
		l := h.list(root)
		for j := range ttlRowsPerRoot {
			key := understudy.Key(root, j)
			h.checkRow(key, l.Rows[key], l.Now)
		}
	}

	pending := 0
	for _, shard := range h.shards {
		pending += shard.Replica(shard.Primary()).Status().Timers.Pending
	}
	atLeast, atMost := 0, 0
	for _, row := range h.model {
		if !row.due.IsZero() {
			atMost++
		}
		if time.Until(row.due) > maxTTLLag {
			atLeast++
		}
	}
	if pending < atLeast || pending > atMost {
		h.t.Fatalf("the status has %d pending timers, want %d to %d", pending, atLeast, atMost)
	}
}

func (h *ttlHistory) checkRow(key understudy.Path, value string, now time.Time) {
	want := h.model[key]
	isDue := !want.due.IsZero() && !now.Before(want.due)
	switch {
	case isDue && value == "":
		delete(h.model, key)
		h.expired++
	case value != want.value:
		h.t.Fatalf("at %v, row %s is %q, want %q until %v", now, key, value, want.value, want.due)
	case isDue && now.After(want.deadline):
		h.t.Fatalf("row %s is %v overdue", key, now.Sub(want.due))
	}
}

func (h *ttlHistory) drawShard() *understudytest.Cluster {
	return h.shards[h.random.IntN(len(h.shards))]
}

func (h *ttlHistory) failOver() {
	shard := h.drawShard()
	primary := shard.Primary()
	shard.Kill(primary)
	shard.Primary()
	shard.Start(primary)
	shard.AwaitInSync(3)
}

func (h *ttlHistory) handOver() {
	shard := h.drawShard()
	h.must(shard.Replica(shard.Primary()).Handover(h.t.Context(), ""))
	shard.AwaitInSync(3)
}

func (h *ttlHistory) hold() {
	h.must(h.holdKey(fmt.Sprint("root", h.random.IntN(ttlRoots)), 3*time.Second))
}

// move gives half of the roots to each shard.
func (h *ttlHistory) move() {
	for i, root := range h.random.Perm(ttlRoots) {
		h.shards[i%2].TakeKeys(understudy.Key(fmt.Sprint("root", root)))
	}
}

// restore returns to a snapshot, after which some TTLs have ended and others were renewed.
func (h *ttlHistory) restore() {
	snapshot, err := h.SaveSnapshot()
	h.must(err)
	saved := maps.Clone(h.model)
	h.work(2 * time.Second)

	for i := range 3 {
		h.Kill(i)
		h.LoseDisk(i)
	}
	h.must(h.RestoreSnapshot(0, snapshot)())
	h.Start(1)
	h.Start(2)
	h.AwaitInSync(3)
	h.conn = h.Dial(fmt.Sprint("client", h.writes))
	h.model = saved
}

// migrate deploys a release that rewrites every row, and waits until it has done so.
func (h *ttlHistory) migrate() {
	upper := understudy.NewMigration("upper")
	h.deployed = h.release(rows.Migrate(upper, func(ctx context.Context, key understudy.Path, row *text) error {
		put(ctx, key, strings.ToUpper(row.Value))
		return nil
	}))
	h.deployed.Version = "2"
	h.must(h.Deploy(h.deployed))

	for i := 0; i < ttlRoots; {
		isDone, err := h.call(keyed, fmt.Sprint("root", i), func(ctx context.Context) (string, error) {
			return fmt.Sprint(upper.Done(ctx)), nil
		})
		h.must(err)
		if isDone == "true" {
			i++
		} else {
			h.allowGrace()
			h.work(time.Millisecond)
		}
	}
}

// activate deploys the build that shortens TTLs, and does what understudyctl finalize-upgrade does.
func (h *ttlHistory) activate() {
	const protocol = format.ShortTTLProtocol
	wire.Protocol = protocol
	h.must(h.Deploy(h.deployed))
	h.allowGrace()
	h.work(2 * time.Second)

	for _, shard := range h.shards {
		shard.AwaitInSync(3)
		primary, _ := shard.View().Locate(shard.View().Primary)
		conn, err := grpc.NewClient("passthrough:///"+primary.PeerAddr,
			grpc.WithContextDialer(h.Network().Dialer("operator")),
			grpc.WithTransportCredentials(insecure.NewCredentials()))
		h.must(err)
		_, err = pb.NewAdminClient(conn).Handover(h.t.Context(),
			&pb.HandoverRequest{Group: shard.Group(), Protocol: protocol})
		h.must(err)
		h.must(conn.Close())
		shard.AwaitInSync(3)
	}
}
