package server_test

import (
	"context"
	"fmt"
	"net/http"
	"os"
	"os/exec"
	"path/filepath"
	"testing"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/health"
	healthpb "google.golang.org/grpc/health/grpc_health_v1"
	"google.golang.org/grpc/reflection"

	"github.com/understudy-rpc/understudy/journal/archive"
	"github.com/understudy-rpc/understudy/replica"
	"github.com/understudy-rpc/understudy/server"
)

const runOwnMain = "SERVER_TEST_RUN_OWN_MAIN" // makes the test binary run ExampleParseFlags

func newCounter(t *testing.T, c server.Config, opts ...server.Option) *server.Node {
	t.Helper()
	n, err := server.New(c, replica.Tables(totals), append(opts, server.WithOrdinaryHandlers())...)
	check(t, err)
	t.Cleanup(n.Close)
	return n
}

// serve serves the counter on s, and returns the channel for the result of Serve.
func serve(n *server.Node, s *grpc.Server) <-chan error {
	register(n.Registrar(s))
	served := make(chan error, 1)
	go func() { served <- n.Serve(context.Background(), s) }()
	return served
}

func TestOwnServerKeepsItsServicesAndItsWayToStop(t *testing.T) {
	t.Parallel()
	d := newDeployment(t)
	c := d.config("a")
	d.create(c.Service)
	app := d.ca.Issue(t.TempDir(), "none", "app")

	// Each node can start only if the previous one has freed the ports and the journal.
	for i, stop := range []func(*server.Node, *grpc.Server){
		func(n *server.Node, _ *grpc.Server) { n.Close() },
		func(_ *server.Node, s *grpc.Server) { s.GracefulStop() },
		func(n *server.Node, _ *grpc.Server) { n.Close() },
	} {
		own := health.NewServer()
		n := newCounter(t, c, server.WithReplicaOptions(replica.WithHealthServer(own)))
		s := grpc.NewServer(n.ServerOptions()...)
		healthpb.RegisterHealthServer(s, own)
		reflection.RegisterV1(s)
		served := serve(n, s)

		d.awaitReady(c)
		conn := d.dialStock(c.Listen, app)
		wantTotal(t, conn, int64(i+1))
		check(t, conn.Close())
		check(t, get(c.Monitoring, "/metrics", http.StatusOK, "understudy_replica_in_sync"))

		stop(n, s)
		check(t, <-served)
		wantMentions(t, fmt.Sprint(n.Serve(t.Context(), s)), "call New again")
	}
}

func TestNodeThatNeverServesFreesItsPortsAndJournal(t *testing.T) {
	t.Parallel()
	c := newDeployment(t).config("a")
	first := newCounter(t, c)

	// This one opens its own ports, and then finds the journal locked.
	other := c
	other.Listen = freeAddr(t)
	other.Peers = freeAddr(t)
	other.Monitoring = freeAddr(t)
	if _, err := server.New(other, replica.Tables(totals), server.WithOrdinaryHandlers()); err == nil {
		t.Fatal("two nodes have opened one journal")
	}

	first.Close()
	newCounter(t, other).Close()
	newCounter(t, c)
}

func TestServerWithoutTheNodesOptionsIsRefused(t *testing.T) {
	t.Parallel()
	n := newCounter(t, newDeployment(t).config("a"))
	wantMentions(t, fmt.Sprint(<-serve(n, grpc.NewServer())), "lacks", "ServerOptions")
}

func ownMain(t *testing.T, args ...string) *exec.Cmd {
	cmd := exec.CommandContext(t.Context(), os.Args[0], args...)
	cmd.Env = append(os.Environ(), runOwnMain+"=1")
	return cmd
}

func TestOwnMainIsAlsoAMirrorAndAnExport(t *testing.T) {
	t.Parallel()
	d := newDeployment(t)
	c := d.config("a")
	c.Archive = t.TempDir()
	d.create(c.Service)
	withArchive := server.WithArchive(archive.OpenDir, archive.WithInterval(50*time.Millisecond))

	// The mirror must execute a deterministic handler, so it needs the registered service.
	d.start(c, withArchive)
	wantTotal(t, d.dial(d.ca.Issue(t.TempDir(), "none", "app")), 1)

	sink := new(totalSink)
	m := server.Config{Service: c.Service, Archive: c.Archive, Mirror: "memory", Monitoring: "off",
		MirrorInterval: 50 * time.Millisecond}
	n := newCounter(t, m, withArchive, server.WithMirror(sink.open))
	served := serve(n, grpc.NewServer(n.ServerOptions()...))
	poll(t, func() error {
		sink.mu.Lock()
		defer sink.mu.Unlock()
		if sink.total.Value != 1 {
			return fmt.Errorf("the sink has the total %d, want 1", sink.total.Value)
		}
		return nil
	})
	n.Close()
	check(t, <-served)

	file := filepath.Join(t.TempDir(), "state.snap")
	out, err := ownMain(t, "export", "-archive", c.Archive, "-out", file).CombinedOutput()
	wantMentions(t, fmt.Sprint(string(out), err), "wrote "+file, "<nil>")
}

func TestOwnMainReportsEveryProblemOfItsCommandLine(t *testing.T) {
	t.Parallel()
	cmd := ownMain(t, "-dev")
	cmd.Env = append(cmd.Env, "UNDERSTUDY_JOURNAL="+t.TempDir(), "UNDERSTUDY_IN_MEMORY=perhaps")
	out, err := cmd.CombinedOutput()
	wantMentions(t, fmt.Sprint(string(out), err), "=perhaps", "contradicts -journal", "UNDERSTUDY_JOURNAL", "-help",
		"status 1")
}
