//go:build unix

// Package etcdproc runs etcd as a process that a test can kill, suspend and restart. It builds
// test/harness/cmd/etcd on first use.
//
//	etcd := etcdproc.Start(t)
//	client, err := election.Dial([]string{etcd.Addr()}, nil, "", "")
//	etcd.Kill()     // SIGKILL
//	etcd.Restart()  // same data, same port
//	etcd.Stop()     // SIGSTOP: connections stay open and requests hang
//	etcd.Continue() // SIGCONT: pending requests are served
package etcdproc

import (
	"context"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"sync"
	"syscall"
	"testing"
	"time"

	"github.com/understudy-rpc/understudy/internal/testutil/process"
)

// startTimeout bounds startup, which typically takes 100 ms.
const startTimeout = 30 * time.Second

// A Server is one etcd node. It uses a 10 ms tick and a 100 ms election timeout, which allows 1 s
// leases. It skips fsync, which is not needed to survive SIGKILL. Its methods are not safe for
// concurrent use, and fail the test on error.
type Server struct {
	t         testing.TB
	dir       string
	addr      string // "" until the first start has chosen a port
	extraArgs []string
	proc      *process.Process // nil while not running
}

// Start starts an empty etcd and waits until it is ready. The process is killed when the test ends.
func Start(t testing.TB) *Server {
	t.Helper()
	s := &Server{t: t, dir: t.TempDir()}
	t.Cleanup(s.kill)
	s.Restart()
	return s
}

// StartMembers starts a cluster of n nodes and waits until all are ready. The tick and the election
// timeout are three times those of a single node. args are further flags of test/harness/cmd/etcd.
func StartMembers(t testing.TB, n int, args ...string) []*Server {
	t.Helper()
	var members []*Server
	var nodes []string
	for i := range n {
		peer, err := process.FreeAddr()
		if err != nil {
			t.Fatalf("etcdproc: %v", err)
		}
		name := fmt.Sprintf("etcd%d", i+1)
		nodes = append(nodes, name+"=http://"+peer)
		members = append(members, &Server{t: t, dir: t.TempDir(), extraArgs: []string{
			"-name", name, "-peer", peer, "-tick", "30", "-election", "300",
		}})
	}
	for _, s := range members {
		t.Cleanup(s.kill)
		s.extraArgs = append(s.extraArgs, "-nodes", strings.Join(nodes, ","))
		s.extraArgs = append(s.extraArgs, args...)
	}
	RestartMembers(t, members)
	return members
}

// RestartMembers starts the killed nodes of a cluster together, and waits until all are ready.
func RestartMembers(t testing.TB, members []*Server) {
	t.Helper()
	started := make(chan error, len(members))
	for _, s := range members {
		go func() { started <- s.start() }() // a node is not ready until there is a quorum
	}
	for range members {
		if err := <-started; err != nil {
			t.Errorf("etcdproc: %v", err)
		}
	}
	if t.Failed() {
		t.FailNow()
	}
}

// Addr returns the host:port for clients, which is stable across restarts.
func (s *Server) Addr() string { return s.addr }

// Running reports whether the process exists, even if it is suspended.
func (s *Server) Running() bool { return s.proc != nil }

// Kill sends SIGKILL and waits for the process to exit.
func (s *Server) Kill() {
	s.t.Helper()
	if !s.Running() {
		s.t.Fatal("etcdproc: Kill: etcd is not running")
	}
	s.kill()
}

// Restart starts a killed node with the same data and port, and waits until it is ready.
func (s *Server) Restart() {
	s.t.Helper()
	if s.Running() {
		s.t.Fatal("etcdproc: Restart: etcd is running; call Kill first")
	}
	if err := s.start(); err != nil {
		s.kill()
		s.t.Fatalf("etcdproc: %v", err)
	}
}

// Wipe deletes the data of a killed node.
func (s *Server) Wipe() {
	s.t.Helper()
	if s.Running() {
		s.t.Fatal("etcdproc: Wipe: etcd is running; call Kill first")
	}
	if err := os.RemoveAll(s.data()); err != nil {
		s.t.Fatalf("etcdproc: Wipe: %v", err)
	}
}

// Save copies the data of a killed node to a temporary directory and returns its path.
func (s *Server) Save() (backup string) {
	s.t.Helper()
	if s.Running() {
		s.t.Fatal("etcdproc: Save: etcd is running; call Kill first")
	}
	backup = filepath.Join(s.t.TempDir(), "backup")
	if err := os.CopyFS(backup, os.DirFS(s.data())); err != nil {
		s.t.Fatalf("etcdproc: Save: %v", err)
	}
	return backup
}

// Load replaces the data of a killed node with a backup from Save.
func (s *Server) Load(backup string) {
	s.t.Helper()
	s.Wipe()
	if err := os.CopyFS(s.data(), os.DirFS(backup)); err != nil {
		s.t.Fatalf("etcdproc: Load: %v", err)
	}
}

// Stop sends SIGSTOP and waits until the process is suspended.
func (s *Server) Stop() {
	s.t.Helper()
	s.must("Stop", (*process.Process).Stop)
}

// Continue sends SIGCONT.
func (s *Server) Continue() {
	s.t.Helper()
	s.must("Continue", (*process.Process).Continue)
}

func (s *Server) must(what string, do func(*process.Process) error) {
	s.t.Helper()
	if !s.Running() {
		s.t.Fatalf("etcdproc: %s: etcd is not running", what)
	}
	if err := do(s.proc); err != nil {
		s.t.Fatalf("etcdproc: %s: %v", what, err)
	}
}

func (s *Server) data() string { return filepath.Join(s.dir, "data") }

func (s *Server) start() error {
	binary, err := build()
	if err != nil {
		return err
	}
	addr := s.addr
	if addr == "" {
		addr = "127.0.0.1:0"
	}
	args := append([]string{"-dir", s.data(), "-addr", addr}, s.extraArgs...)
	p, err := process.Start(process.Spec{Name: "etcd", Program: binary, Args: args})
	if err != nil {
		return err
	}
	s.proc = p
	if err := p.AwaitStart(context.Background(), startTimeout); err != nil {
		return err
	}
	var ok bool
	if s.addr, ok = strings.CutPrefix(p.FirstLine(), "ready "); !ok {
		s.kill()
		return fmt.Errorf("unexpected first line %q; log: %s", p.FirstLine(), p.Log())
	}
	return nil
}

func (s *Server) kill() {
	if s.proc != nil {
		s.proc.KillAndWait()
		s.proc = nil
	}
}

// build compiles test/harness/cmd/etcd once per test process and returns the binary's path. The
// binary is kept in the user's cache directory, so that later runs skip linking.
var build = sync.OnceValues(func() (string, error) {
	cache, err := os.UserCacheDir()
	if err != nil {
		cache = os.TempDir()
	}
	dir := filepath.Join(cache, "understudy-e2e")
	if err := os.MkdirAll(dir, 0o755); err != nil {
		return "", err
	}
	// Tests of several packages may build concurrently.
	lock, err := os.Create(filepath.Join(dir, "lock"))
	if err != nil {
		return "", err
	}
	defer lock.Close()
	if err := syscall.Flock(int(lock.Fd()), syscall.LOCK_EX); err != nil {
		return "", err
	}
	// A suite that is a module of its own may lack the etcd server, or select other versions of its
	// dependencies, so the build runs in the harness's module.
	const module = "github.com/understudy-rpc/understudy/test"
	moduleDir, err := exec.Command("go", "list", "-m", "-f", "{{.Dir}}", module).Output()
	if err != nil {
		return "", fmt.Errorf("find the module of the harness: %w", err)
	}
	binary := filepath.Join(dir, "etcd")
	cmd := exec.Command("go", "build", "-o", binary, "./harness/cmd/etcd")
	cmd.Dir = strings.TrimSpace(string(moduleDir))
	if out, err := cmd.CombinedOutput(); err != nil {
		return "", fmt.Errorf("build etcd: %w\n%s", err, out)
	}
	return binary, nil
})
