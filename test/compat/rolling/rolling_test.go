//go:build unix

package rolling

import (
	"flag"
	"fmt"
	"os"
	"strings"
	"testing"
	"time"

	"github.com/understudy-rpc/understudy"
	"github.com/understudy-rpc/understudy/test/harness/cluster"
)

var oldBinary = flag.String("old", "", "`path` of an earlier build of test/harness/cmd/ledger")

func TestMain(m *testing.M) {
	cluster.Timeout = 10 * time.Minute
	code := m.Run()
	cluster.Clean()
	os.Exit(code)
}

var names = []string{"a", "b", "c"}

func TestRollingUpgradeAndRollbackFailNoCall(t *testing.T) {
	if *oldBinary == "" {
		t.Skip("needs an earlier build: run make suite NAME=compatibility")
	}
	var total cluster.Verdict
	for _, state := range []string{"tables", "snapshotter"} {
		t.Run(state, func(t *testing.T) {
			verdict := roll(t, fmt.Sprint("-tables=", state == "tables"))
			total.Calls += verdict.Calls
			total.Failed += verdict.Failed
			total.Lost += verdict.Lost
			total.Duplicated += verdict.Duplicated
		})
	}
	if !t.Failed() {
		t.Logf("calls=%d failed=%d lost=%d duplicated=%d", total.Calls, total.Failed, total.Lost, total.Duplicated)
	}
}

// group is a cluster under load from one client of each build.
type group struct {
	*cluster.Cluster
	clients []*cluster.Client
}

// roll moves a group from the old build to the new one and back, in each way in which a build can
// receive the other's data.
func roll(t *testing.T, stateFlag string) cluster.Verdict {
	g := &group{Cluster: cluster.New(t, understudy.Stable)}
	newBinary := g.UseBinary(*oldBinary)
	for i, name := range names {
		g.StartReplica(name, stateFlag, "-disk", t.TempDir())
		g.AwaitInSync(names[:i+1]...)
	}
	g.startClient("old")
	g.UseBinary(newBinary)
	g.startClient("new")

	for _, restart := range []func(){
		func() { g.restartEach(func(r *cluster.Replica) { r.Terminate() }) }, // leaves a checkpoint
		func() { g.restartEach(func(r *cluster.Replica) { r.Kill() }) },      // leaves a log
		g.restartAll,
		func() { g.replaceDisk(t.TempDir()) },
	} {
		for _, binary := range []string{newBinary, *oldBinary} {
			g.UseBinary(binary)
			restart()
		}
	}

	verdict := g.Finish().NoneFailed().Verdict
	// A state transfer would hide from the clients that a replica could not use the other's data.
	for _, name := range names {
		for line := range strings.Lines(g.Replica(name).Log()) {
			for _, symptom := range []string{"is corrupt", "cannot recover from journal", "quarantin"} {
				if strings.Contains(line, symptom) {
					t.Errorf("%s logged: %s", name, line)
				}
			}
		}
	}
	return verdict
}

func (g *group) startClient(name string) {
	load := cluster.Steady
	load.Deadline = time.Minute
	load.Chats = 1
	client := g.StartClient(name)
	client.Load(load)
	g.clients = append(g.clients, client)
	g.awaitProgress()
}

// awaitProgress waits until all replicas are in sync, and then until every client has made calls.
func (g *group) awaitProgress() {
	g.AwaitInSync(names...)
	for _, client := range g.clients {
		client.Await(50)
	}
}

// restartEach restarts the replicas one at a time. It begins with a backup, and continues with the
// primary, so that each build is the primary of the other.
func (g *group) restartEach(stop func(*cluster.Replica)) {
	primary := g.Primary()
	var backups []*cluster.Replica
	for _, name := range names {
		if name != primary.Name {
			backups = append(backups, g.Replica(name))
		}
	}
	for _, r := range []*cluster.Replica{backups[0], primary, backups[1]} {
		stop(r)
		r.Start()
		g.awaitProgress()
	}
}

// restartAll kills all replicas before it starts any, so that only the journals have the state.
func (g *group) restartAll() {
	for _, name := range names {
		g.Replica(name).Kill()
	}
	for _, name := range names {
		g.Replica(name).Start()
	}
	g.awaitProgress()
}

// replaceDisk makes the primary rejoin with an empty directory, and then restarts the others. The
// joiner therefore fetches its checkpoint from the other build.
func (g *group) replaceDisk(dir string) {
	joiner := g.Primary()
	joiner.Terminate()
	joiner.StartWith("-disk", dir)
	g.awaitProgress()
	for _, name := range names {
		if r := g.Replica(name); r != joiner {
			r.Terminate()
			r.Start()
			g.awaitProgress()
		}
	}
}
