package lone

import (
	"context"
	"fmt"
	"math/rand/v2"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/types/known/emptypb"

	"github.com/understudy-rpc/understudy"
	"github.com/understudy-rpc/understudy/internal/testutil/fakedisk"
	"github.com/understudy-rpc/understudy/internal/testutil/fakeload"
	"github.com/understudy-rpc/understudy/internal/testutil/testservice"
	"github.com/understudy-rpc/understudy/journal"
	pb "github.com/understudy-rpc/understudy/proto/understudy/v1"
	"github.com/understudy-rpc/understudy/replica"
	"github.com/understudy-rpc/understudy/understudytest"
	"github.com/understudy-rpc/understudy/understudytest/simnet"
)

const (
	syncTime       = time.Millisecond
	slowWriteDelay = 5 * time.Millisecond // as in package member
)

type (
	empty   = *emptypb.Empty
	service struct{}
)

var desc = testservice.Describe("lone.Service",
	testservice.Unary("Write", service.echo),
	testservice.Unary("Read", service.echo).ReadOnly(),
	testservice.Unary("Effect", service.effect),
	testservice.Streaming[service, empty, empty]("Stream", true, true, service.echoEach))

func (service) echo(_ context.Context, in empty) (empty, error) { return in, nil }

func (service) effect(ctx context.Context, in empty) (empty, error) {
	_, err := understudy.SideEffect(ctx, "effect", func(context.Context) ([]byte, error) { return nil, nil })
	return in, err
}

func (service) echoEach(stream grpc.ServerStream) error {
	for m := new(emptypb.Empty); ; {
		if err := stream.RecvMsg(m); err != nil {
			return err
		}
		if err := stream.SendMsg(m); err != nil {
			return err
		}
	}
}

// group has three replicas. Replica 0 is the primary.
type group struct {
	*understudytest.Cluster
	t     *testing.T
	disks [3]*fakedisk.Disk
}

func newGroup(t *testing.T, opts ...replica.Option) *group {
	g := &group{t: t}
	for i := range g.disks {
		g.disks[i] = fakedisk.New(journal.Sync, syncTime)
		t.Cleanup(g.disks[i].Crash)
	}

	register := func(s grpc.ServiceRegistrar) replica.Snapshotter {
		s.RegisterService(&desc, service{})
		return testservice.NewRoom()
	}
	g.Cluster = understudytest.New(t, 3, register, understudytest.ReplicaOptions(opts...),
		understudytest.Load(fakeload.Quiet),
		understudytest.EachReplica(func(host string) []replica.Option {
			disk := g.disks[host[len(host)-1]-'0']
			return []replica.Option{replica.WithJournal(disk.Open()), replica.WithStockClients(),
				replica.WithPrincipal(replica.Anonymous)}
		}))
	return g
}

// A kind is a client and the method that it calls.
type kind struct {
	method string
	entry  []int // the replica that a stock client calls; nil for the library's client
}

var writes = []kind{
	{"Write", nil}, {"Write", []int{0}}, {"Write", []int{1}}, {"Stream", nil}, {"Stream", []int{1}},
}

// caller returns a function that makes one call, or exchanges one message, and returns the latency.
func (g *group) caller(k kind) func() time.Duration {
	var conn *grpc.ClientConn
	if k.entry == nil {
		conn = g.Dial("client")
	} else {
		conn = g.DialStock("stock", k.entry)
	}

	ctx := g.t.Context()
	method := "/lone.Service/" + k.method
	call := func() error { return conn.Invoke(ctx, method, new(emptypb.Empty), new(emptypb.Empty)) }
	if k.method == "Stream" {
		stream, err := conn.NewStream(ctx, &desc.Streams[0], method)
		if err != nil {
			g.t.Fatal(err)
		}
		call = func() error {
			if err := stream.SendMsg(new(emptypb.Empty)); err != nil {
				return err
			}
			return stream.RecvMsg(new(emptypb.Empty))
		}
	}

	timed := func() time.Duration {
		began := time.Now()
		if err := call(); err != nil {
			g.t.Errorf("%v: %v", k, err)
		}
		return time.Since(began)
	}
	timed()
	time.Sleep(time.Second) // until the session is attached everywhere
	return timed
}

// reportsPerCall returns how many messages a backup sends to the primary per call.
func (g *group) reportsPerCall(call func() time.Duration) float64 {
	const calls = 30
	link := simnet.Link{From: "replica2", To: "replica0"}
	before := g.Network().Writes()[link]
	for range calls {
		call()
		time.Sleep(10 * time.Millisecond)
	}
	return float64(g.Network().Writes()[link]-before) / calls
}

func TestBackupsReportToThePrimaryOnlyWhileADiskIsSlow(t *testing.T) {
	for _, k := range []kind{{"Write", nil}, {"Stream", nil}} {
		synctest.Test(t, func(t *testing.T) {
			g := newGroup(t)
			call := g.caller(k)
			if n := g.reportsPerCall(call); n > 0.5 {
				t.Errorf("%v: %.2f reports per call with fast disks", k, n)
			}

			g.disks[1].SetLatency(20 * time.Millisecond)
			if n := g.reportsPerCall(call); n < 1 {
				t.Errorf("%v: %.2f reports per call with a slow disk", k, n)
			}

			g.disks[1].SetLatency(syncTime)
			g.reportsPerCall(call)
			if n := g.reportsPerCall(call); n > 0.5 {
				t.Errorf("%v: %.2f reports per call after the disk has recovered", k, n)
			}
		})
	}
}

func TestSlowDiskDelaysOnlyTheFirstCall(t *testing.T) {
	for _, k := range writes {
		for slow, latency := range []time.Duration{30 * time.Millisecond, 6 * time.Millisecond, time.Second / 3} {
			t.Run(fmt.Sprint(k, slow), func(t *testing.T) {
				synctest.Test(t, func(t *testing.T) {
					g := newGroup(t)
					call := g.caller(k)
					g.disks[slow].SetLatency(latency)
					if took := call(); took > slowWriteDelay+2*syncTime {
						t.Errorf("the first call took %v", took)
					}

					for i := range 20 {
						time.Sleep(time.Duration(i*i) * time.Millisecond)
						if took := call(); took > 3*syncTime {
							t.Errorf("call %d took %v", i+2, took)
						}
					}
					time.Sleep(time.Second) // until the last sync has ended
				})
			})
		}
	}
}

// Calls arrive in small groups, so that they meet the records of each other in every phase. No
// later call comes to the rescue of one whose entry was left unwritten or unsent, and the first
// timer that would do so takes 20 ms.
func TestNoCallWaitsForATimer(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		g := newGroup(t)
		kinds := append([]kind{{"Read", nil}, {"Read", []int{0}}, {"Read", []int{2}}, {"Effect", nil}}, writes...)
		var calls []func() time.Duration
		for _, k := range kinds {
			calls = append(calls, g.caller(k))
		}

		random := rand.New(rand.NewPCG(1, 2))
		upTo := func(d time.Duration) time.Duration { return time.Duration(random.Int64N(11)) * d / 10 }
		for round := range 200 {
			g.disks[round%3].SetLatency(upTo(syncTime))
			var running sync.WaitGroup
			for _, i := range random.Perm(len(calls))[:1+random.IntN(2)] {
				attempts := 1
				if kinds[i].method == "Write" {
					attempts += random.IntN(3)
				}
				for range attempts {
					running.Go(func() {
						if took := calls[i](); took > 8*syncTime {
							t.Errorf("round %d: %v took %v", round, kinds[i], took)
						}
					})
					time.Sleep(upTo(syncTime))
				}
			}
			running.Wait()
			time.Sleep(upTo(60 * time.Millisecond))
		}
	})
}

// stablePoint returns the highest stable point in the records of a disk.
func stablePoint(t *testing.T, d *fakedisk.Disk) (stable uint64) {
	d = d.Copy()
	defer d.Crash()
	contents, err := d.Open().Load()
	if err != nil {
		t.Fatal(err)
	}

	for b, err := range contents.Records {
		if err != nil {
			t.Fatal(err)
		}
		var record pb.JournalRecord
		if err := proto.Unmarshal(b, &record); err != nil {
			t.Fatal(err)
		}
		stable = max(stable, record.GetStable())
	}
	return stable
}

func TestRollbackProofDoesNotWaitForAHeartbeat(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		g := newGroup(t, replica.WithFailureTimeout(5*time.Second))
		call := g.caller(kind{"Write", nil})
		for i := range 5 {
			before := stablePoint(t, g.disks[0])
			for range i + 1 {
				time.Sleep(10 * time.Millisecond)
				call()
			}

			time.Sleep(130 * time.Millisecond) // includes the fake disk's own delay
			if got, want := stablePoint(t, g.disks[0]), before+uint64(i+1); got < want {
				t.Fatalf("the primary's journal proves entry %d, want %d", got, want)
			}
		}
	})
}

// messagesPerCall returns how many messages all hosts send per call, including their heartbeats.
func (g *group) messagesPerCall(call func() time.Duration) float64 {
	const calls = 100
	count := func() (n int) {
		for _, writes := range g.Network().Writes() {
			n += int(writes)
		}
		return n
	}

	before := count()
	for range calls {
		call()
		time.Sleep(5 * time.Millisecond)
	}
	return float64(count()-before) / calls
}

// A forwarding session never attaches, so only the primary needs the backups' acknowledgements.
// Sending those to the session too, or requesting them separately, adds messages.
func TestBackupsAcknowledgeAStockCallOnlyToThePrimary(t *testing.T) {
	for _, c := range []struct {
		name  string
		entry int
		want  float64
	}{{"at the primary", 0, 11}, {"at a backup", 1, 13}} {
		t.Run(c.name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				g := newGroup(t)
				if n := g.messagesPerCall(g.caller(kind{"Write", []int{c.entry}})); n > c.want {
					t.Errorf("%.1f messages per call, want at most %.0f", n, c.want)
				}
			})
		})
	}
}
