//go:build unix

package cluster

import (
	"context"
	"fmt"
	"testing"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/credentials/insecure"

	"github.com/understudy-rpc/understudy/election"
	"github.com/understudy-rpc/understudy/interceptor"
	"github.com/understudy-rpc/understudy/internal/testutil/process"
	"github.com/understudy-rpc/understudy/test/harness/etcdproc"
	"github.com/understudy-rpc/understudy/transport"
)

// A Launcher runs etcd and the replicas of a suite that has a service of its own, in any number of
// groups. Its methods must be called from the test's goroutine, and fail the test on error.
type Launcher struct {
	Etcd *etcdproc.Server

	t     *testing.T
	store election.Store
}

// NewLauncher starts etcd. All processes and connections end with the test.
func NewLauncher(t *testing.T) *Launcher {
	t.Helper()
	l := &Launcher{Etcd: etcdproc.Start(t), t: t}
	client, err := election.Dial([]string{l.Etcd.Addr()}, nil, "", "")
	l.check(err)
	t.Cleanup(func() { _ = client.Close() }) // the test has no further use for etcd
	l.store = election.NewEtcdStore(client)
	return l
}

func (l *Launcher) check(err error) {
	l.t.Helper()
	if err != nil {
		l.t.Fatal(err)
	}
}

// Launch starts a process that accepts commands of type C and replies with events of type E. When
// the test ends it kills the process, and prints the tail of its log if the test has failed.
func Launch[C fmt.Stringer, E any](l *Launcher, spec process.Spec) *process.Child[C, E] {
	l.t.Helper()
	p, err := process.StartChild[C](spec, func(E) {})
	l.check(err)
	l.killAtEnd(p.Process)
	return p
}

// Start is like Launch, for a process that accepts no commands.
func (l *Launcher) Start(spec process.Spec) *process.Process {
	l.t.Helper()
	p, err := process.Start(spec)
	l.check(err)
	l.killAtEnd(p)
	return p
}

func (l *Launcher) killAtEnd(p *process.Process) {
	l.t.Cleanup(func() {
		p.KillAndWait()
		if l.t.Failed() {
			l.t.Logf("log of %s:\n%s", p.Name, p.Log())
		}
	})
}

// Target returns the target of a service for replica.New.
func (l *Launcher) Target(service string) string { return "etcd://" + l.Etcd.Addr() + "/" + service }

// Dial connects to a service through etcd, unless opts include transport.WithSeeds.
func (l *Launcher) Dial(service string, opts ...transport.Option) *grpc.ClientConn {
	l.t.Helper()
	conn, err := grpc.NewClient("replicated://"+l.Etcd.Addr()+"/"+service,
		append(interceptor.DialOptions(opts...), grpc.WithTransportCredentials(insecure.NewCredentials()))...)
	l.check(err)
	l.t.Cleanup(func() { _ = conn.Close() }) // the test may have closed it
	return conn
}

// Read returns a group's record.
func (l *Launcher) Read(group string) election.State {
	l.t.Helper()
	ctx, cancel := context.WithTimeout(l.t.Context(), time.Minute)
	defer cancel()
	s, err := l.store.Open(group, election.Config{}).Read(ctx)
	l.check(err)
	return s
}
