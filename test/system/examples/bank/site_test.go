package bank

import (
	"encoding/json"
	"fmt"
	"os/exec"
	"path/filepath"
	"strings"
	"testing"
	"time"

	"google.golang.org/grpc"

	"github.com/understudy-rpc/understudy/internal/testutil/powercut"
	"github.com/understudy-rpc/understudy/internal/testutil/process"
	"github.com/understudy-rpc/understudy/server/client"
	"github.com/understudy-rpc/understudy/test/harness/etcdnode"
)

const (
	awaitTimeout = 2 * time.Minute
	pollInterval = 300 * time.Millisecond // most checks start a process
)

var services = []string{"accounts", "ledger"}

// A site is a deployment of the bank: etcd, a CA, an archive, and three replicas of each service.
type site struct {
	t        *testing.T
	etcd     string // host:port
	ca       authority
	replicas map[string]*node // by name

	bin, archive, operator string // directories; operator has the certificate of understudyctl
}

// A node is a replica, with what survives its restarts.
type node struct {
	service, addr, journal string
	spec                   process.Spec
	process                *process.Process
}

// newSite builds the programs, and returns once both groups are healthy.
func newSite(t *testing.T) *site {
	s := &site{t: t, ca: newAuthority(t), replicas: map[string]*node{}, bin: t.TempDir(), archive: t.TempDir()}
	s.operator = s.ca.issue(t, "ada", "operator")

	tags := ""
	if *cutsPower {
		tags = "powercut" // the journals record what they have synced
	}
	s.build("examples", "-tags", tags, "./bank/cmd/accounts", "./bank/cmd/ledger")
	s.build("cmd/understudyctl", ".")

	etcd, err := etcdnode.Start(t.Context(), etcdnode.Config{})
	check(t, err)
	t.Cleanup(func() { check(t, etcd.Stop()) })
	s.etcd = etcd.Addr

	for _, service := range services {
		_, err := s.ctl("create", service)
		check(t, err)
		for i := range 3 {
			s.addReplica(service, fmt.Sprint(service, i))
		}
	}
	s.awaitPrimaries()
	return s
}

func (s *site) build(module string, args ...string) {
	cmd := exec.CommandContext(s.t.Context(), "go", "build", "-ldflags=-s -w", "-o", s.bin)
	cmd.Args = append(cmd.Args, args...)
	cmd.Dir = filepath.Join("../../../..", module)
	cmd.Stderr = s.t.Output()
	check(s.t, cmd.Run())
}

// addReplica starts a replica with a certificate of its own. It is configured only by flags.
func (s *site) addReplica(service, name string) {
	t := s.t
	addr, err := process.FreeAddr()
	check(t, err)
	peers, err := process.FreeAddr()
	check(t, err)

	n := &node{service: service, addr: addr, journal: filepath.Join(t.TempDir(), "journal")}
	n.spec = process.Spec{Name: name, Program: filepath.Join(s.bin, service), Args: []string{
		"-name", name, "-etcd", s.etcd, "-listen", addr, "-peers", peers, "-monitoring", "off",
		"-tls", s.ca.issue(t, name, "replica", service, name+".example.com"),
		"-journal", n.journal, "-archive", s.archive,
	}}
	s.replicas[name] = n
	s.start(n)

	t.Cleanup(func() {
		n.process.KillAndWait()
		if t.Failed() {
			t.Logf("the log of %s ends with:\n%s", name, n.process.Log())
		}
	})
}

func (s *site) start(nodes ...*node) {
	for _, n := range nodes {
		p, err := process.Start(n.spec)
		check(s.t, err)
		n.process = p
	}
}

// kill sends SIGKILL to all nodes before it waits for any.
func (s *site) kill(nodes ...*node) {
	for _, n := range nodes {
		n.process.Kill()
	}

	for _, n := range nodes {
		<-n.process.Done
		if *cutsPower {
			check(s.t, powercut.Rebuild(n.journal))
		}
	}
}

// awaitPrimaries waits until all replicas are ready, and returns the primary of each service.
func (s *site) awaitPrimaries() (primaries []*node) {
	for _, service := range services {
		var status struct{ Primary string }
		check(s.t, s.await(func() error {
			out, err := s.ctl("status", service, "--expect", "3", "--output", "json")
			if err != nil {
				return err
			}
			return json.Unmarshal(out, &status)
		}))
		primaries = append(primaries, s.replicas[status.Primary])
	}
	return primaries
}

// await calls f until it succeeds, and returns its last error after awaitTimeout.
func (s *site) await(f func() error) error {
	return process.Poll(s.t.Context(), awaitTimeout, func() error {
		err := f()
		if err != nil {
			time.Sleep(pollInterval)
		}
		return err
	})
}

// dial connects a library client that has the certificate in tlsDir.
func (s *site) dial(service, tlsDir string) *grpc.ClientConn {
	conn, err := client.Config{Etcd: s.etcd, TLS: tlsDir}.Dial(service)
	check(s.t, err)
	return conn
}

func (s *site) ctl(args ...string) ([]byte, error) {
	return s.run("understudyctl", append(args, "--etcd", s.etcd, "--tls", s.operator)...)
}

// run runs a program in an empty environment, and returns its standard output.
func (s *site) run(program string, args ...string) ([]byte, error) {
	var stderr strings.Builder
	cmd := exec.CommandContext(s.t.Context(), filepath.Join(s.bin, program), args...)
	cmd.Env = []string{}
	cmd.Stderr = &stderr

	out, err := cmd.Output()
	if err != nil {
		return nil, fmt.Errorf("%s %q: %w\n%s%s", program, args, err, out, &stderr)
	}
	return out, nil
}

func check(t *testing.T, err error) {
	t.Helper()
	if err != nil {
		t.Fatal(err)
	}
}
