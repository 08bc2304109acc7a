package services

import (
	"bytes"
	"context"
	"flag"
	"fmt"
	"io"
	"maps"
	"net"
	"os"
	"os/exec"
	"os/signal"
	"slices"
	"strings"
	"sync"
	"syscall"
	"testing"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/credentials/insecure"
	"google.golang.org/protobuf/encoding/protojson"
	"google.golang.org/protobuf/proto"

	"github.com/understudy-rpc/understudy/interceptor"
	"github.com/understudy-rpc/understudy/internal/testutil/process"
	pb "github.com/understudy-rpc/understudy/proto/understudy/v1"
	"github.com/understudy-rpc/understudy/replica"
	emulator "github.com/understudy-rpc/understudy/test/compat/services/bigtable"
	"github.com/understudy-rpc/understudy/test/compat/services/openfga"
	"github.com/understudy-rpc/understudy/test/harness/cluster"
)

const (
	groupName   = "service"
	stepTimeout = time.Minute // for any one step
)

var ctlPath = flag.String("understudyctl", "", "path of understudyctl")

var services = map[string]struct {
	register func(grpc.ServiceRegistrar)
	options  []replica.Option
}{
	"openfga":  {openfga.Register, openfga.Options()},
	"bigtable": {emulator.Register, emulator.Options()},
	"health":   {registerHealth, []replica.Option{replica.WithReadOnly(healthWatch)}},
}

// TestMain runs a replica if the arguments are: replica SERVICE NAME TARGET.
func TestMain(m *testing.M) {
	if len(os.Args) != 5 || os.Args[1] != "replica" {
		m.Run()
		return
	}
	go func() { // never outlive the test
		_, _ = io.Copy(io.Discard, os.Stdin)
		os.Exit(1)
	}()
	s := services[os.Args[2]]
	if err := serve(os.Args[4], s.register, append(s.options, replica.WithName(os.Args[3]))...); err != nil {
		fmt.Fprintln(os.Stderr, err)
		os.Exit(1)
	}
}

func serve(target string, register func(grpc.ServiceRegistrar), opts ...replica.Option) error {
	ctx, stop := signal.NotifyContext(context.Background(), syscall.SIGTERM)
	defer stop()
	r, err := replica.New(ctx, target, replica.LogReplay(register, 256<<20), opts...)
	if err != nil {
		return err
	}
	lis, err := net.Listen("tcp", "127.0.0.1:0")
	if err != nil {
		return err
	}
	s := grpc.NewServer(interceptor.ServerOptions(r)...)
	register(r.Registrar(s))
	return r.Serve(ctx, s, lis)
}

// group is three replica processes and their etcd.
type group struct {
	*cluster.Launcher
	t        *testing.T
	service  string
	replicas map[string]*process.Process // the running ones
	started  int
}

func check(t *testing.T, err error) {
	t.Helper()
	if err != nil {
		t.Fatal(err)
	}
}

func startGroup(t *testing.T, service string) *group {
	if *ctlPath == "" {
		t.Fatal("-understudyctl is not set; run make suite NAME=services")
	}
	g := &group{Launcher: cluster.NewLauncher(t), t: t, service: service, replicas: map[string]*process.Process{}}
	for range 3 {
		g.addReplica()
		g.awaitReady()
	}
	return g
}

// addReplica starts a process without any state.
func (g *group) addReplica() (name string) {
	g.started++
	name = fmt.Sprint("r", g.started)
	args := []string{"replica", g.service, name, g.Target(groupName)}
	g.replicas[name] = g.Start(process.Spec{Name: name, Args: args})
	return name
}

func (g *group) status(name string) (s *pb.ReplicaStatus, err error) {
	ctx, cancel := context.WithTimeout(g.t.Context(), stepTimeout)
	defer cancel()
	r, ok := g.Read(groupName).Replica(name)
	if !ok {
		return s, fmt.Errorf("%s is not registered", name)
	}
	conn, err := grpc.NewClient(r.PeerAddr, plaintext)
	if err != nil {
		return s, err
	}
	defer conn.Close()
	resp, err := pb.NewAdminClient(conn).Status(ctx, &pb.StatusRequest{Group: groupName})
	return resp.GetReplica(), err
}

// await waits until the status of a replica satisfies cond, and returns it.
func (g *group) await(name string, cond func(*pb.ReplicaStatus) bool) (s *pb.ReplicaStatus) {
	g.t.Helper()
	check(g.t, process.Poll(g.t.Context(), stepTimeout, func() (err error) {
		if p := g.replicas[name]; p.Exited() {
			g.t.Fatal(p.ExitError())
		}
		if s, err = g.status(name); err == nil && !cond(s) {
			err = fmt.Errorf("unexpected status of %s: %+v", name, s)
		}
		return err
	}))
	return s
}

// awaitReady waits until the running replicas are ready and are the in-sync set.
func (g *group) awaitReady() (primary string) {
	g.t.Helper()
	check(g.t, process.Poll(g.t.Context(), stepTimeout, func() error {
		for name := range g.replicas {
			g.await(name, func(s *pb.ReplicaStatus) bool { return s.NotReadyReason == "" })
		}
		view := g.Read(groupName)
		primary = view.Primary.Name
		if g.replicas[primary] == nil || len(view.InSync) != len(g.replicas) {
			return fmt.Errorf("primary %s, in-sync %v", primary, view.InSync)
		}
		return nil
	}))
	return primary
}

// replace stops a replica with SIGTERM or SIGKILL, and waits until a new one has joined.
func (g *group) replace(name string, graceful bool) {
	g.t.Helper()
	p := g.replicas[name]
	if graceful {
		check(g.t, p.Terminate())
		select {
		case <-p.Done:
		case <-time.After(stepTimeout):
			g.t.Fatalf("%s did not stop", name)
		}
	}
	p.KillAndWait()
	delete(g.replicas, name)
	g.addReplica()
	g.awaitReady()
}

// writeThroughFaults calls write from four goroutines during 10 kills of the primary and a rolling
// restart. No call may fail. It returns the acknowledged keys, sorted.
func (g *group) writeThroughFaults(write func(ctx context.Context, worker int, key string) error) []string {
	var (
		workers sync.WaitGroup
		keys    [4][]string
	)
	// The buffer limits the writes that follow each fault. A write to OpenFGA's memory store copies
	// all tuples, so under unlimited load each replay would take longer than the last.
	progress := make(chan struct{}, writesPerPhase)
	running, stop := context.WithCancel(g.t.Context())
	finish := func() { stop(); workers.Wait() }
	defer finish()
	for w := range keys {
		workers.Go(func() {
			for pace := time.Tick(10 * time.Millisecond); running.Err() == nil; <-pace {
				key := fmt.Sprintf("%d-%d", w, len(keys[w]))
				ctx, cancel := context.WithTimeout(g.t.Context(), stepTimeout)
				err := write(ctx, w, key)
				cancel()
				if err != nil {
					g.t.Errorf("write %s: %v", key, err)
					return
				}
				keys[w] = append(keys[w], key)
				select {
				case progress <- struct{}{}:
				case <-running.Done():
				}
			}
		})
	}
	const kills = 10
	for range kills {
		primary := g.awaitReady()
		g.awaitWrites(progress)
		g.replace(primary, false)
	}
	for _, name := range slices.Sorted(maps.Keys(g.replicas)) {
		g.awaitWrites(progress)
		g.replace(name, true)
	}
	g.awaitWrites(progress)
	finish()
	all := slices.Concat(keys[:]...)
	slices.Sort(all)
	g.t.Logf("%s: kills=%d restarts=%d acknowledged=%d", g.service, kills, len(g.replicas), len(all))
	return all
}

const writesPerPhase = 40

// awaitWrites empties progress, and waits for further writes.
func (g *group) awaitWrites(progress <-chan struct{}) {
	for range len(progress) + writesPerPhase {
		select {
		case <-progress:
		case <-time.After(stepTimeout):
			g.t.Fatal("no write succeeds")
		}
	}
}

func wantKeys(t *testing.T, stored, acknowledged []string) {
	t.Helper()
	slices.Sort(stored)
	if !slices.Equal(stored, acknowledged) {
		t.Fatalf("the %d stored keys differ from the %d acknowledged ones", len(stored), len(acknowledged))
	}
}

// compare runs understudyctl compare, and checks that both backups have the given verdict.
func (g *group) compare(verdict, method string, request proto.Message) {
	g.t.Helper()
	out, err := exec.CommandContext(g.t.Context(), *ctlPath, "compare", groupName,
		"--etcd", g.Etcd.Addr(), "--timeout", stepTimeout.String(), "--call", method+"="+protojson.Format(request),
	).CombinedOutput()
	g.t.Logf("%s:\n%s", method, bytes.TrimSpace(out))
	if strings.Count(string(out), verdict) != 2 || (err == nil) != (verdict == equal) {
		g.t.Errorf("want that each backup %s; exit status: %v", verdict, err)
	}
}

const equal, different = "equals the primary", "differs from the primary"

var plaintext = grpc.WithTransportCredentials(insecure.NewCredentials())

func (g *group) clientTarget() string { return "replicated://" + g.Etcd.Addr() + "/" + groupName }
