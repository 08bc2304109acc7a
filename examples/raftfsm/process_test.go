//go:build unix

package main

import (
	"context"
	"flag"
	"fmt"
	"os"
	"path/filepath"
	"strings"
	"testing"
	"time"

	"github.com/hashicorp/raft"

	"github.com/understudy-rpc/understudy/election"
	"github.com/understudy-rpc/understudy/examples/greeter/helloworld"
	"github.com/understudy-rpc/understudy/internal/testutil/process"
	"github.com/understudy-rpc/understudy/server/client"
	"github.com/understudy-rpc/understudy/test/harness/etcdproc"
)

// TestMain runs the test binary as a replica if its first argument is "replica".
func TestMain(m *testing.M) {
	if len(os.Args) < 2 || os.Args[1] != "replica" {
		m.Run()
		return
	}

	os.Args = os.Args[1:]
	flag.CommandLine = flag.NewFlagSet("replica", flag.ExitOnError)
	serve(func(path string) (raft.FSM, error) {
		fsm, err := openStore(path)
		return failingStore{fsm, path + ".fail"}, err
	})
}

// A failingStore fails once after a test has created the file trigger, and leaves a wrong count.
type failingStore struct {
	raft.FSM
	trigger string
}

func (s failingStore) Apply(log *raft.Log) any {
	if os.Remove(s.trigger) == nil {
		s.FSM.Apply(log)
		s.FSM.Apply(log)
		panic("input/output error")
	}
	return s.FSM.Apply(log)
}

func TestImportedFSMSurvivesKillsAndAFailingStore(t *testing.T) {
	if testing.Short() {
		t.Skip("builds etcd")
	}

	// Every replica imports the same file, so any of them may create the group.
	g := newGroup(t)
	check(t, os.WriteFile(filepath.Join(g.dir, "old.snap"), []byte(`{"Ada": 41}`), 0o600))
	for _, name := range names {
		g.start(name)
	}
	check(t, g.election.AllowCreate(t.Context()))
	g.awaitInSync()
	g.wantGreeting(42)

	// The bbolt files survive, and the replicas import again. Neither may affect the state.
	for _, p := range g.replicas {
		p.Kill()
	}
	for _, name := range names {
		g.start(name)
	}
	g.wantGreeting(43)

	// The primary's store fails in the middle of a call. A backup takes over, and answers it.
	primary := g.awaitInSync()
	check(t, os.WriteFile(filepath.Join(g.dir, primary+".db.fail"), nil, 0o600))
	g.wantGreeting(44)
	<-g.replicas[primary].Done
	if log := g.replicas[primary].Log(); !strings.Contains(log, "store failed") {
		t.Errorf("the primary has exited for another reason:\n%s", log)
	}

	// The failed replica rejoins with its damaged file, and then replaces another.
	g.start(primary)
	g.replicas[g.awaitInSync()].Kill()
	g.wantGreeting(45)
}

var names = []string{"a", "b", "c"}

// A group runs the program as three processes.
type group struct {
	t        *testing.T
	dir      string
	etcd     string
	election election.Election
	client   helloworld.GreeterClient
	replicas map[string]*process.Process
	ports    map[string][]string // the flags that keep each replica's ports across restarts
}

func newGroup(t *testing.T) *group {
	g := &group{t: t, dir: t.TempDir(), etcd: etcdproc.Start(t).Addr(),
		replicas: map[string]*process.Process{}, ports: map[string][]string{}}

	etcd, err := election.Dial([]string{g.etcd}, nil, "", "")
	check(t, err)
	t.Cleanup(func() { check(t, etcd.Close()) })
	g.election = election.NewEtcdStore(etcd).Open("greeter", election.Config{})

	conn, err := client.Config{Etcd: g.etcd, Insecure: true}.Dial("greeter")
	check(t, err)
	t.Cleanup(func() { check(t, conn.Close()) })
	g.client = helloworld.NewGreeterClient(conn)

	for _, name := range names {
		for _, port := range []string{"-listen", "-peers"} {
			addr, err := process.FreeAddr()
			check(t, err)
			g.ports[name] = append(g.ports[name], port, addr)
		}
	}
	return g
}

// start starts a replica, once its previous process has exited.
func (g *group) start(name string) {
	if previous := g.replicas[name]; previous != nil {
		<-previous.Done
	}

	args := []string{"replica", "-name", name, "-etcd", g.etcd, "-insecure", "-monitoring", "off",
		"-journal", filepath.Join(g.dir, name), "-data", filepath.Join(g.dir, name+".db"),
		"-import", filepath.Join(g.dir, "old.snap")}
	p, err := process.Start(process.Spec{Name: name, Args: append(args, g.ports[name]...)})
	check(g.t, err)
	g.t.Cleanup(p.KillAndWait)
	g.replicas[name] = p
}

// awaitInSync waits until the running processes of all replicas are in-sync, and returns the
// primary's name.
func (g *group) awaitInSync() (primary string) {
	g.t.Helper()
	check(g.t, process.Poll(g.t.Context(), time.Minute, func() error {
		view, err := g.election.Read(g.t.Context())
		if err != nil {
			return err
		}

		running := 0
		for _, m := range view.InSync {
			if _, ok := view.Locate(m); ok {
				running++
			}
		}
		if running < len(names) {
			return fmt.Errorf("%d in-sync replicas are running", running)
		}

		primary = view.Primary.Name
		return nil
	}))
	return primary
}

func (g *group) wantGreeting(n int) {
	g.t.Helper()
	ctx, cancel := context.WithTimeout(g.t.Context(), time.Minute)
	defer cancel()

	reply, err := g.client.SayHello(ctx, &helloworld.HelloRequest{Name: "Ada"})
	if want := fmt.Sprint("Hello Ada, greeting ", n); err != nil || reply.GetMessage() != want {
		g.t.Fatalf("SayHello = %q, %v; want %q", reply.GetMessage(), err, want)
	}
}

func check(t *testing.T, err error) {
	t.Helper()
	if err != nil {
		t.Fatal(err)
	}
}
