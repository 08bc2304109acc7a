//go:build linux

package quota

import (
	"context"
	"flag"
	"fmt"
	"io"
	"log"
	"net"
	"os"
	"path/filepath"
	"strconv"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/credentials/insecure"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/types/known/emptypb"
	"google.golang.org/protobuf/types/known/typepb"
	"google.golang.org/protobuf/types/known/wrapperspb"

	"github.com/understudy-rpc/understudy"
	"github.com/understudy-rpc/understudy/interceptor"
	"github.com/understudy-rpc/understudy/internal/procmem"
	"github.com/understudy-rpc/understudy/internal/testutil/newspb"
	"github.com/understudy-rpc/understudy/internal/testutil/process"
	"github.com/understudy-rpc/understudy/internal/testutil/testservice"
	"github.com/understudy-rpc/understudy/journal/disk"
	pb "github.com/understudy-rpc/understudy/proto/understudy/v1"
	"github.com/understudy-rpc/understudy/replica"
	"github.com/understudy-rpc/understudy/test/harness/cluster"
)

var limitMiB = flag.Int("limit", 0, "the memory limit of each replica in MiB; 0 skips the test")

const put, get, remove = "/test.Blobs/Put", "/test.Blobs/Get", "/test.Blobs/Remove"

// A request has a key in Name, and the values of the rows below it in Oneofs.
type request = typepb.Type

var (
	blobs     = understudy.NewTable[*wrapperspb.StringValue]("blobs")
	blobsDesc = testservice.Describe("test.Blobs",
		testservice.Unary("Put", func(_ any, ctx context.Context, in *request) (*emptypb.Empty, error) {
			for i, value := range in.GetOneofs() {
				blobs.Put(ctx, understudy.Path(in.GetName()+"/"+strconv.Itoa(i)), wrapperspb.String(value))
			}
			return new(emptypb.Empty), nil
		}),
		testservice.Unary("Remove", func(_ any, ctx context.Context, in *request) (*emptypb.Empty, error) {
			for key := range blobs.Scan(ctx, understudy.Path(in.GetName())) {
				blobs.Delete(ctx, key)
			}
			return new(emptypb.Empty), nil
		}),
		testservice.Unary("Get", func(_ any, ctx context.Context, in *request) (*emptypb.Empty, error) {
			blobs.Get(ctx, understudy.Path(in.GetName()+"/0"))
			return new(emptypb.Empty), nil
		}).ReadOnly())
)

func TestMain(m *testing.M) {
	if name := os.Getenv("REPLICA_NAME"); name != "" {
		go func() { // exits with the test
			_, _ = io.Copy(io.Discard, os.Stdin)
			os.Exit(1)
		}()
		log.Fatal(runReplica(name))
	}
	os.Exit(m.Run())
}

// runReplica serves with the default limits, and with the heap's headroom of server.Main.
func runReplica(name string) error {
	procmem.KeepHeadroom()
	lis, err := net.Listen("tcp", "127.0.0.1:0")
	if err != nil {
		return err
	}
	peers, err := net.Listen("tcp", os.Getenv("REPLICA_PEERS"))
	if err != nil {
		return err
	}
	opts := []replica.Option{replica.WithName(name), replica.WithPeerListener(peers, nil, nil),
		replica.WithKey(put, "name..."), replica.WithKey(remove, "name..."), replica.WithMinInSync(2),
		replica.WithDeterministic()}
	if dir := os.Getenv("REPLICA_JOURNAL"); dir != "" {
		j, err := disk.Open(dir, disk.Sync)
		if err != nil {
			return err
		}
		opts = append(opts, replica.WithJournal(j))
	}
	tables := replica.Tables(blobs, articles, payout)
	r, err := replica.New(context.Background(), os.Getenv("REPLICA_TARGET"), tables, opts...)
	if err != nil {
		return err
	}
	s := grpc.NewServer(interceptor.ServerOptions(r)...)
	r.Registrar(s).RegisterService(&blobsDesc, struct{}{})
	r.Registrar(s).RegisterService(&ttlsDesc, struct{}{})
	newspb.RegisterNewsServer(r.Registrar(s), news{})
	return r.Serve(context.Background(), s, lis)
}

// group is three replica processes.
type group struct {
	t        *testing.T
	launcher *cluster.Launcher
	dir      string
	journals bool
	limitMiB int
	conn     *grpc.ClientConn
	peers    [3]string
	kill     [3]func()
	peakMiB  atomic.Int64
}

func startGroup(t *testing.T, journals bool, limitMiB int) *group {
	g := &group{t: t, launcher: cluster.NewLauncher(t), dir: t.TempDir(), journals: journals,
		limitMiB: limitMiB}
	var err error
	for i := range g.peers {
		g.peers[i], err = process.FreeAddr()
		g.check(err)
		g.start(i)
	}
	g.conn = g.launcher.Dial("blobs")
	g.awaitReady()
	return g
}

func (g *group) check(err error) {
	g.t.Helper()
	if err != nil {
		g.t.Fatal(err)
	}
}

// start runs a replica as a container would: GOMEMLIMIT is 90 % of the limit, and the process is
// killed if its resident memory exceeds the limit.
func (g *group) start(i int) {
	name := fmt.Sprint("r", i)
	args := []string{"REPLICA_NAME=" + name, "REPLICA_TARGET=" + g.launcher.Target("blobs"),
		"REPLICA_PEERS=" + g.peers[i], fmt.Sprintf("GOMEMLIMIT=%dMiB", g.limitMiB*9/10), "GOGC="}
	if g.journals {
		args = append(args, "REPLICA_JOURNAL="+filepath.Join(g.dir, name))
	}
	spec := process.Spec{Name: name, Program: "env", Args: append(args, os.Args[0])}
	p := cluster.Launch[fmt.Stringer, any](g.launcher, spec) // the replica takes no commands
	var killed atomic.Bool
	var watching sync.WaitGroup
	watching.Go(func() {
		g.enforceLimit(p.Process)
		if !killed.Load() {
			g.t.Errorf("%s has ended at a peak of %d MiB: %v", name, g.peakMiB.Load(), p.Err)
		}
	})
	g.kill[i] = func() {
		killed.Store(true)
		p.KillAndWait()
		watching.Wait()
	}
	g.t.Cleanup(g.kill[i])
}

// enforceLimit returns when p has exited.
func (g *group) enforceLimit(p *process.Process) {
	for tick := time.Tick(5 * time.Millisecond); ; {
		select {
		case <-p.Done:
			return
		case <-tick:
		}
		var size, resident, shared int64
		statm, _ := os.ReadFile(fmt.Sprintf("/proc/%d/statm", p.PID()))
		_, _ = fmt.Sscan(string(statm), &size, &resident, &shared)
		used := (resident - shared) * int64(os.Getpagesize()) >> 20
		if used > g.peakMiB.Load() {
			g.peakMiB.Store(used)
		}
		if used > int64(g.limitMiB) {
			p.Kill()
		}
	}
}

// status returns nil if the replica does not respond.
func (g *group) status(i int) *pb.ReplicaStatus {
	conn, err := grpc.NewClient(g.peers[i], grpc.WithTransportCredentials(insecure.NewCredentials()))
	g.check(err)
	defer conn.Close()
	ctx, cancel := context.WithTimeout(g.t.Context(), 2*time.Second)
	defer cancel()
	s, _ := pb.NewAdminClient(conn).Status(ctx, &pb.StatusRequest{Group: "blobs"})
	return s.GetReplica()
}

// awaitReady waits for all replicas, and returns the primary.
func (g *group) awaitReady() (primary int) {
	g.t.Helper()
	for i, deadline := 0, time.Now().Add(time.Minute); i < len(g.peers); time.Sleep(50 * time.Millisecond) {
		if s := g.status(i); s != nil && s.GetNotReadyReason() == "" {
			if s.GetRole() == string(replica.RolePrimary) {
				primary = i
			}
			i++
		} else if g.t.Failed() || time.Now().After(deadline) {
			g.t.Fatalf("replica %d is not ready: %v", i, s)
		}
	}
	return primary
}

func (g *group) call(method string, key int64, values []string) error {
	ctx, cancel := context.WithTimeout(g.t.Context(), 30*time.Second)
	defer cancel()
	return g.conn.Invoke(ctx, method, &request{Name: fmt.Sprint(key), Oneofs: values}, new(emptypb.Empty))
}

func isOverQuota(err error) bool {
	return err != nil && strings.Contains(err.Error(), "state quota exceeded")
}

// isTemporary reports whether err is due to overload, or to too few replicas.
func isTemporary(err error) bool {
	return status.Code(err) == codes.ResourceExhausted || status.Code(err) == codes.Unavailable
}

func (g *group) fill(next *atomic.Int64, values []string) int64 { return g.fillWith(put, next, values) }

// fillWith writes new keys from 16 goroutines until each was refused 20 times. It returns the
// number of successes.
func (g *group) fillWith(method string, next *atomic.Int64, values []string) int64 {
	var written atomic.Int64
	var writers sync.WaitGroup
	for range 16 {
		writers.Go(func() {
			for refused := 0; refused < 20 && !g.t.Failed(); {
				switch err := g.call(method, next.Add(1), values); {
				case err == nil:
					written.Add(1)
				case isOverQuota(err):
					refused++
				case isTemporary(err):
					time.Sleep(50 * time.Millisecond)
				default:
					g.t.Error(err)
				}
			}
		})
	}
	writers.Wait()
	return written.Load()
}

func TestGroupSurvivesFullTables(t *testing.T) {
	if *limitMiB == 0 {
		t.Skip("takes minutes: run make suite NAME=quota")
	}
	for _, rows := range []struct {
		name   string
		values []string
	}{
		{"empty", make([]string, 100)}, {"24KiB", []string{strings.Repeat("x", 24<<10)}},
		{"900KiB", []string{strings.Repeat("x", 900<<10)}},
	} {
		for _, journals := range []bool{false, true} {
			t.Run(fmt.Sprintf("rows=%s/journals=%v", rows.name, journals), func(t *testing.T) {
				startGroup(t, journals, *limitMiB).survive(rows.values)
			})
		}
	}
}

func (g *group) survive(values []string) {
	var next atomic.Int64
	written := g.fill(&next, values)
	for _, offset := range []int{1, 0} { // a backup, then the primary
		i := (g.awaitReady() + offset) % len(g.peers)
		g.kill[i]()
		g.start(i)
		written += g.fill(&next, values) // the writers keep trying while it joins
	}
	full := g.status(g.awaitReady()).GetState()
	g.check(g.call(get, 1, nil))
	for key := range written / 2 {
		g.check(g.call(remove, key, nil))
	}
	if resumed := g.fill(&next, values); resumed < written/4 {
		g.t.Errorf("after deleting half of %d keys, only %d could be written", written, resumed)
	}
	g.awaitReady()
	g.t.Logf("rows=%d state_mib=%.1f quota_mib=%.1f peak_mib=%d limit_mib=%d", written*int64(len(values)),
		float64(full.GetBytes())/(1<<20), float64(full.GetQuota())/(1<<20), g.peakMiB.Load(), g.limitMiB)
}
