package reservations

import (
	"encoding/json"
	"errors"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"testing"
	"time"

	"github.com/understudy-rpc/understudy/internal/testutil/process"
	"github.com/understudy-rpc/understudy/internal/testutil/testcert"
	"github.com/understudy-rpc/understudy/test/harness/etcdnode"
)

const (
	root         = "../../../.."
	service      = "reservations"
	awaitTimeout = 2 * time.Minute
	pollInterval = 300 * time.Millisecond // each check of the status starts a process
)

// A site is etcd, a CA, and three replicas of the example's command.
type site struct {
	t        *testing.T
	etcd     string // host:port
	ca       *testcert.CA
	replicas []*node

	bin, operator string // directories; operator has the certificate of understudyctl
}

// A node is a replica, with what survives its restarts.
type node struct {
	addr, journal, log string
	spec               process.Spec
	process            *process.Process
}

// newSite builds the programs.
func newSite(t *testing.T) *site {
	s := &site{t: t, ca: testcert.NewCA(t), bin: t.TempDir()}
	s.operator = s.ca.Issue(t.TempDir(), "operator", "operator")
	s.build("examples", "-overlay", plantBugs(t), "./reservations/cmd/reservations")
	s.build("cmd/understudyctl", ".")
	return s
}

// startGroup starts etcd and the replicas, and returns once the group is healthy.
func (s *site) startGroup() {
	t := s.t
	etcd, err := etcdnode.Start(t.Context(), etcdnode.Config{})
	check(t, err)
	t.Cleanup(func() { check(t, etcd.Stop()) })
	s.etcd = etcd.Addr

	_, err = s.ctl("create", service)
	check(t, err)
	for _, name := range []string{"a", "b", "c"} {
		s.addReplica(name)
	}
	s.awaitPrimary()
}

// The events for which Reserve fails, after it has made all its writes.
const (
	buggyEvent      = "planted bug"         // it panics
	maskedEvent     = "planted error"       // it returns an unknown error with the secret
	translatedEvent = "planted known error" // it wraps a known error in a text with the secret
)

// secret is in the errors of the handler, and in no request.
const secret = "postgres://shop:hunter2@db"

const plantedBugs = `
func (Service) Reserve(ctx context.Context, req *pb.ReserveRequest) (_ *pb.Reservation, err error) {
	defer func() {
		switch req.Event {
		case %q:
			panic(req.Event)
		case %q:
			err = errors.New("dial %[4]s")
		case %[3]q:
			err = fmt.Errorf("ask %[4]s: %%w", errSoldOut)
		}
	}()`

// plantBugs returns a file for go build -overlay that adds the failures, as the example has none.
func plantBugs(t *testing.T) string {
	path, err := filepath.Abs(filepath.Join(root, "examples/reservations/reservations.go"))
	check(t, err)
	source, err := os.ReadFile(path)
	check(t, err)

	header := regexp.MustCompile(`(?m)^func \(Service\) Reserve\(.*{$`)
	if !header.Match(source) {
		t.Fatalf("%s has no line that matches %s", path, header)
	}
	bugs := fmt.Sprintf(plantedBugs, buggyEvent, maskedEvent, translatedEvent, secret)

	changed := filepath.Join(t.TempDir(), "reservations.go")
	check(t, os.WriteFile(changed, header.ReplaceAllLiteral(source, []byte(bugs)), 0o600))
	overlay, err := json.Marshal(map[string]any{"Replace": map[string]string{path: changed}})
	check(t, err)
	check(t, os.WriteFile(changed+".json", overlay, 0o600))
	return changed + ".json"
}

func (s *site) build(module string, args ...string) {
	cmd := exec.CommandContext(s.t.Context(), "go", "build", "-ldflags=-s -w", "-o", s.bin)
	cmd.Args = append(cmd.Args, args...)
	cmd.Dir = filepath.Join(root, module)
	cmd.Stderr = s.t.Output()
	check(s.t, cmd.Run())
}

func (s *site) addReplica(name string) {
	t := s.t
	addr, err := process.FreeAddr()
	check(t, err)
	peers, err := process.FreeAddr()
	check(t, err)

	dir := t.TempDir()
	n := &node{addr: addr, journal: filepath.Join(dir, "journal"), log: filepath.Join(dir, "log")}
	n.spec = process.Spec{Name: name, Program: filepath.Join(s.bin, service), Args: []string{
		"-name", name, "-etcd", s.etcd, "-listen", addr, "-peers", peers, "-monitoring", "off",
		"-tls", s.ca.Issue(t.TempDir(), "replica", service, "127.0.0.1"), "-journal", n.journal,
	}}
	s.replicas = append(s.replicas, n)
	s.start(n)

	t.Cleanup(func() {
		n.process.KillAndWait()
		if t.Failed() {
			log := s.readLog(n)
			t.Logf("the log of %s ends with:\n%s", name, log[max(0, len(log)-8<<10):])
		}
	})
}

// start starts replicas, each of which appends to its log.
func (s *site) start(nodes ...*node) {
	for _, n := range nodes {
		var err error
		n.spec.Stderr, err = os.OpenFile(n.log, os.O_WRONLY|os.O_CREATE|os.O_APPEND, 0o600)
		check(s.t, err)
		n.process, err = process.Start(n.spec)
		check(s.t, err)
	}
}

// kill sends SIGKILL to all nodes before it waits for any.
func kill(nodes ...*node) {
	for _, n := range nodes {
		n.process.Kill()
	}
	for _, n := range nodes {
		<-n.process.Done
	}
}

// stop stops a replica with SIGTERM, and fails the test unless it exits with code 0.
func (s *site) stop(n *node) {
	check(s.t, n.process.Terminate())
	<-n.process.Done
	check(s.t, n.process.Err)
}

func (s *site) readLog(n *node) string {
	log, err := os.ReadFile(n.log)
	check(s.t, err)
	return string(log)
}

// awaitPrimary waits until all replicas are ready, and returns the primary.
func (s *site) awaitPrimary() (primary *node) {
	s.await(func() error {
		out, err := s.ctl("status", service, "--expect", "3", "--output", "json")
		if err != nil {
			return err
		}

		var status struct{ Primary string }
		check(s.t, json.Unmarshal(out, &status))
		for _, n := range s.replicas {
			if n.spec.Name == status.Primary {
				primary = n
				return nil
			}
		}
		return fmt.Errorf("the status names the primary %q", status.Primary)
	})
	return primary
}

// await calls f until it succeeds, and fails the test after awaitTimeout.
func (s *site) await(f func() error) {
	s.t.Helper()
	check(s.t, process.Poll(s.t.Context(), awaitTimeout, func() error {
		err := f()
		if err != nil {
			time.Sleep(pollInterval)
		}
		return err
	}))
}

func (s *site) ctl(args ...string) ([]byte, error) {
	args = append(args, "--etcd", s.etcd, "--tls", s.operator)
	out, err := exec.CommandContext(s.t.Context(), filepath.Join(s.bin, "understudyctl"), args...).Output()
	if exit, ok := errors.AsType[*exec.ExitError](err); ok {
		err = fmt.Errorf("understudyctl %q: %w\n%s%s", args, err, out, exit.Stderr)
	}
	return out, err
}

func check(t *testing.T, err error) {
	t.Helper()
	if err != nil {
		t.Fatal(err)
	}
}
