//go:build unix

package upgrade

import (
	"context"
	"encoding/json"
	"flag"
	"fmt"
	"net/http"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strings"
	"testing"
	"time"

	clientv3 "go.etcd.io/etcd/client/v3"
	"go.uber.org/zap"
	"google.golang.org/grpc"
	"google.golang.org/grpc/credentials/insecure"
	"google.golang.org/grpc/metadata"
	"google.golang.org/protobuf/types/known/emptypb"
	"google.golang.org/protobuf/types/known/wrapperspb"

	"github.com/understudy-rpc/understudy/interceptor"
	"github.com/understudy-rpc/understudy/internal/format"
	"github.com/understudy-rpc/understudy/internal/testutil/process"
	"github.com/understudy-rpc/understudy/internal/wire"
	"github.com/understudy-rpc/understudy/test/compat/upgrade/node"
	"github.com/understudy-rpc/understudy/test/harness/etcdproc"
)

var binDir = flag.String("bin", "", "the `directory` with a directory of programs for each build")

// A build names a directory in binDir.
type build string

const (
	newBuild      build = "new"
	unfrozenBuild build = "unfrozen" // precedes the frozen formats, and has only cmd/quotes
)

// buildOf returns the build at which a protocol was frozen.
func buildOf(protocol uint32) build { return build(fmt.Sprint("protocol", protocol)) }

// previousBuild returns the only earlier build that can run beside the new one.
func previousBuild() build { return buildOf(wire.Protocol - 1) }

// forEachOldBuild makes t parallel, and runs a subtest with the build of each earlier protocol.
func forEachOldBuild(t *testing.T, test func(t *testing.T, old build)) {
	t.Parallel()
	for protocol := uint32(format.FirstProtocol); protocol < wire.Protocol; protocol++ {
		old := buildOf(protocol)
		t.Run(string(old), func(t *testing.T) { test(t, old) })
	}
}

const (
	timeout      = 2 * time.Minute
	pollInterval = 200 * time.Millisecond
)

// A group runs the replicas of one program of cmd, with an etcd and an archive of their own.
type group struct {
	t       *testing.T
	program string
	dir     string
	etcd    *etcdproc.Server
	conn    *grpc.ClientConn
	members []*member
	flags   []string // of every process
}

// A member is a replica, which keeps its addresses and its directory across restarts.
type member struct {
	name                       string
	addr, peerAddr, reportAddr string
	proc                       *process.Process // nil while it is stopped
}

// newGroup makes t parallel, and returns a group whose replicas have not started.
func newGroup(t *testing.T, program string, replicas int) *group {
	if *binDir == "" {
		t.Skip("needs an earlier build: run make suite NAME=compatibility")
	}
	t.Parallel()

	g := &group{t: t, program: program, dir: t.TempDir()}
	g.must(os.Mkdir(g.path("archive"), 0o700))
	g.flags = []string{"-archive", g.path("archive")}
	for i := range replicas {
		g.members = append(g.members,
			&member{name: fmt.Sprint("r", i), addr: g.freeAddr(), peerAddr: g.freeAddr(), reportAddr: g.freeAddr()})
	}
	g.startEtcd()

	t.Cleanup(func() {
		g.kill(g.members...)
		if t.Failed() {
			g.printLogs()
		}
	})
	return g
}

func (g *group) must(err error) {
	g.t.Helper()
	if err != nil {
		g.t.Fatal(err)
	}
}

func (g *group) path(name string) string { return filepath.Join(g.dir, name) }

func (g *group) freeAddr() string {
	addr, err := process.FreeAddr()
	g.must(err)
	return addr
}

// startEtcd starts an empty etcd, and connects a new client.
func (g *group) startEtcd() {
	g.etcd = etcdproc.Start(g.t)
	g.conn = g.dial()
}

// dial returns a new client of the library.
func (g *group) dial() *grpc.ClientConn {
	conn, err := grpc.NewClient("replicated://"+g.etcd.Addr()+"/"+node.Group,
		append(interceptor.DialOptions(), grpc.WithTransportCredentials(insecure.NewCredentials()))...)
	g.must(err)
	g.t.Cleanup(func() { _ = conn.Close() }) // fails only if the test has closed it
	return conn
}

// launch starts a process that appends to the log of the given name.
func (g *group) launch(b build, name string, args ...string) *process.Process {
	log, err := os.OpenFile(g.path(name+".log"), os.O_APPEND|os.O_CREATE|os.O_WRONLY, 0o600)
	g.must(err)
	p, err := process.Start(process.Spec{Name: name, Program: filepath.Join(*binDir, string(b), g.program),
		Args: slices.Concat(g.flags, args), Stderr: log})
	g.must(err)
	return p
}

func (g *group) log(name string) string {
	log, err := os.ReadFile(g.path(name + ".log"))
	g.must(err)
	return string(log)
}

func (g *group) printLogs() {
	const lastLines = 15
	files, _ := filepath.Glob(g.path("*.log")) // the pattern is valid
	for _, file := range files {
		name := strings.TrimSuffix(filepath.Base(file), ".log")
		lines := slices.Collect(strings.Lines(g.log(name)))
		g.t.Logf("the log of %s ends with:\n%s", name, strings.Join(lines[max(len(lines)-lastLines, 0):], ""))
	}
}

func (g *group) start(b build, members ...*member) {
	for _, m := range members {
		m.proc = g.launch(b, m.name, "-name", m.name, "-etcd", g.etcd.Addr(), "-journal", g.path(m.name),
			"-addr", m.addr, "-peer-addr", m.peerAddr, "-report-addr", m.reportAddr)
	}
}

// replace restarts one replica with the given build, and waits until it is in sync.
func (g *group) replace(m *member, b build) {
	g.stop(m)
	g.start(b, m)
	g.awaitInSync()
}

// upgradeStopped starts the new build on all replicas, which have run the build old.
func (g *group) upgradeStopped(old build) {
	// A replica exits beside the registration of a build that is not adjacent, even after a crash.
	if old != previousBuild() {
		g.awaitUnregistered()
	}
	g.start(newBuild, g.members...)
}

func (g *group) awaitUnregistered() {
	g.t.Helper()
	etcd, err := clientv3.New(clientv3.Config{Endpoints: []string{g.etcd.Addr()}, Logger: zap.NewNop()})
	g.must(err)
	defer etcd.Close()

	g.await(func() error {
		found, err := etcd.Get(g.t.Context(), "/understudy/"+node.Group+"/replicas/", clientv3.WithPrefix())
		if err == nil && found.Count > 0 {
			return fmt.Errorf("%d replicas are still registered", found.Count)
		}
		return err
	})
}

// stop sends SIGTERM to the replicas at once, and waits until they have exited.
func (g *group) stop(members ...*member) {
	for _, m := range members {
		g.must(m.proc.Terminate())
	}
	for _, m := range members {
		g.awaitExit(m)
	}
}

// kill sends SIGKILL to the running ones of the replicas at once, and waits until they have exited.
func (g *group) kill(members ...*member) {
	running := slices.DeleteFunc(slices.Clone(members), func(m *member) bool { return m.proc == nil })
	for _, m := range running {
		m.proc.Kill()
	}
	for _, m := range running {
		g.awaitExit(m)
	}
}

func (g *group) awaitExit(m *member) {
	g.t.Helper()
	select {
	case <-m.proc.Done:
		m.proc = nil
	case <-time.After(timeout):
		g.t.Fatalf("%s has not exited", m.name)
	}
}

// handOver makes a replica the primary, unless it is that already.
func (g *group) handOver(ctl build, to *member) {
	g.t.Helper()
	if primary, _ := g.awaitInSync(); primary != to {
		g.mustCtl(ctl, "handover", node.Group, to.name)
	}
}

// ctl runs the understudyctl of a build.
func (g *group) ctl(b build, args ...string) (output string, err error) {
	args = append(args, "--etcd", g.etcd.Addr(), "--timeout", "1m")
	cmd := exec.CommandContext(g.t.Context(), filepath.Join(*binDir, string(b), "understudyctl"), args...)

	// The archive is a directory. These keep an S3 client from looking for credentials elsewhere.
	cmd.Env = append(os.Environ(), "AWS_ACCESS_KEY_ID=unused", "AWS_SECRET_ACCESS_KEY=unused", "AWS_REGION=unused",
		"AWS_ENDPOINT_URL=http://"+g.freeAddr())
	out, err := cmd.CombinedOutput()
	return string(out), err
}

func (g *group) mustCtl(b build, args ...string) string {
	g.t.Helper()
	out, err := g.ctl(b, args...)
	if err != nil {
		g.t.Fatalf("understudyctl %q: %v\n%s", args, err, out)
	}
	return out
}

// A groupStatus is a part of the output of understudyctl status.
type groupStatus struct {
	ID       string
	Protocol uint32
}

func (g *group) status() (s groupStatus) {
	g.t.Helper()
	out, _ := g.ctl(newBuild, "status", node.Group, "--output", "json") // a dead letter makes it fail
	if err := json.NewDecoder(strings.NewReader(out)).Decode(&s); err != nil {
		g.t.Fatalf("understudyctl status: %v\n%s", err, out)
	}
	return s
}

// await calls check until it returns nil.
func (g *group) await(check func() error) {
	g.t.Helper()
	deadline := time.Now().Add(timeout)
	for err := check(); err != nil; err = check() {
		if time.Now().After(deadline) {
			g.t.Fatalf("after %v: %v", timeout, err)
		}
		time.Sleep(pollInterval)
	}
}

// report returns the zero value if the replica does not answer.
func (m *member) report() (r node.Report) {
	client := http.Client{Timeout: timeout}
	if resp, err := client.Get("http://" + m.reportAddr); err == nil {
		defer resp.Body.Close()
		_ = json.NewDecoder(resp.Body).Decode(&r) // the replica may have exited meanwhile
	}
	return r
}

// awaitInSync waits until all replicas are in sync and have executed the primary's log. It fails
// the test if one has diverged.
func (g *group) awaitInSync() (primary *member, report node.Report) {
	g.t.Helper()
	g.await(func() error {
		primary = nil
		for _, m := range g.members {
			r := m.report()
			if r.Quarantine != "" || r.Mismatches > 0 || m.proc.Exited() {
				g.t.Fatalf("%s has diverged or exited: %+v", m.name, r)
			}
			if r.IsPrimary && r.InSync == len(g.members) {
				primary, report = m, r
			}
		}

		isBehind := func(m *member) bool { return m.report().Executed < report.Executed }
		if primary == nil || slices.ContainsFunc(g.members, isBehind) {
			return fmt.Errorf("the replicas are not in sync; the primary has reported %+v", report)
		}
		return nil
	})
	g.awaitServing()
	return primary, report
}

// awaitServing waits until a call succeeds. Calls fail at once while the group is down.
func (g *group) awaitServing() {
	g.t.Helper()
	g.await(func() error { return g.invoke(node.Dump, new(node.Request), new(wrapperspb.BytesValue)) })
}

// invoke makes a call with the given pairs of metadata.
func (g *group) invoke(method string, request, reply any, pairs ...string) error {
	ctx, cancel := context.WithTimeout(g.t.Context(), timeout)
	defer cancel()
	ctx = metadata.AppendToOutgoingContext(ctx, pairs...)
	return g.conn.Invoke(ctx, method, request, reply, grpc.WaitForReady(true))
}

func (g *group) call(kind node.Kind, key string, ttl time.Duration, pairs ...string) error {
	request := &node.Request{Name: key, JsonName: string(kind), Number: int32(ttl.Milliseconds())}
	return g.invoke(node.Do, request, new(emptypb.Empty), pairs...)
}

func (g *group) state() (s node.State) {
	g.t.Helper()
	reply := new(wrapperspb.BytesValue)
	g.must(g.invoke(node.Dump, new(node.Request), reply))
	g.must(json.Unmarshal(reply.GetValue(), &s))
	return s
}
