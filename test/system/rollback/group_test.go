//go:build unix

package rollback

import (
	"context"
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"strings"
	"testing"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/credentials/insecure"
	"google.golang.org/grpc/status"

	"github.com/understudy-rpc/understudy/election"
	"github.com/understudy-rpc/understudy/interceptor"
	"github.com/understudy-rpc/understudy/internal/mover"
	"github.com/understudy-rpc/understudy/internal/slot"
	"github.com/understudy-rpc/understudy/internal/testutil/process"
	"github.com/understudy-rpc/understudy/replica"
	"github.com/understudy-rpc/understudy/test/harness/etcdproc"
	"github.com/understudy-rpc/understudy/test/harness/weekly"
)

const (
	timeout      = time.Minute
	pollInterval = 20 * time.Millisecond
)

// A deployment is a group of three replicas, a shard of one, their etcd and a client.
type deployment struct {
	t     *testing.T
	dir   string
	etcd  string
	group []*member
	far   *member
	conn  *grpc.ClientConn
	mover *mover.Mover
}

// A member is a replica, which keeps its journal and its log across restarts.
type member struct {
	name, shard string
	proc        *process.Child[command, report]
}

// newDeployment starts no replica.
func newDeployment(t *testing.T) *deployment {
	d := &deployment{t: t, dir: t.TempDir(), etcd: etcdproc.Start(t).Addr(),
		group: []*member{{name: "a"}, {name: "b"}, {name: "c"}}, far: &member{name: "d", shard: "far"}}
	plaintext := grpc.WithTransportCredentials(insecure.NewCredentials())

	store, err := election.Dial([]string{d.etcd}, nil, "", "")
	d.must(err)
	d.mover = mover.New(mover.Config{Service: service, Store: election.NewEtcdStore(store),
		Dial: func(r election.Replica) (*grpc.ClientConn, error) { return grpc.NewClient(r.PeerAddr, plaintext) }})
	d.conn, err = grpc.NewClient("replicated://"+d.etcd+"/"+service, append(interceptor.DialOptions(), plaintext)...)
	d.must(err)

	t.Cleanup(func() {
		d.mover.Close()
		d.must(errors.Join(d.conn.Close(), store.Close()))
		d.kill(d.all()...)
		if t.Failed() {
			for _, m := range d.all() {
				t.Logf("the log of %s:\n%s", m.name, d.read(m.name+".log"))
			}
		}
	})
	return d
}

func (d *deployment) all() []*member { return append([]*member{d.far}, d.group...) }

func (d *deployment) must(err error) {
	d.t.Helper()
	if err != nil {
		d.t.Fatal(err)
	}
}

// read returns a file of the deployment's directory, or "" if it does not exist.
func (d *deployment) read(name string) string {
	contents, err := os.ReadFile(filepath.Join(d.dir, name))
	if !errors.Is(err, os.ErrNotExist) {
		d.must(err)
	}
	return string(contents)
}

func (d *deployment) start(r release, members ...*member) {
	d.t.Helper()
	for _, m := range members {
		log, err := os.OpenFile(filepath.Join(d.dir, m.name+".log"), os.O_APPEND|os.O_CREATE|os.O_WRONLY, 0o600)
		d.must(err)
		args := []string{"-release", string(r), "-name", m.name, "-shard", m.shard, "-etcd", d.etcd, "-dir", d.dir}
		m.proc, err = process.StartChild[command](process.Spec{Name: m.name, Args: args, Stderr: log}, func(report) {})
		d.must(err)
	}

	for _, m := range members {
		d.await(func() error {
			if reason := d.status(m).NotReadyReason; reason != "" {
				return fmt.Errorf("%s is not ready: %s", m.name, reason)
			}
			return nil
		})
	}
}

// kill sends SIGKILL to the replicas at once.
func (d *deployment) kill(members ...*member) {
	for _, m := range members {
		if m.proc != nil {
			m.proc.Kill()
		}
	}
	for _, m := range members {
		if m.proc != nil {
			<-m.proc.Done
			m.proc = nil
		}
	}
}

// deploy restarts replicas gracefully with r, one at a time.
func (d *deployment) deploy(r release, members ...*member) {
	d.t.Helper()
	for _, m := range members {
		m.proc.Shutdown(timeout)
		d.start(r, m)
	}
}

func (d *deployment) command(m *member, c command) replica.Status {
	d.t.Helper()
	ctx, cancel := context.WithTimeout(d.t.Context(), timeout)
	defer cancel()
	answer, err := m.proc.Call(ctx, c)
	d.must(err)
	return answer.Status
}

func (d *deployment) status(m *member) replica.Status { return d.command(m, command{}) }

// primary returns the primary of the first group.
func (d *deployment) primary() (primary *member) {
	d.t.Helper()
	d.await(func() error {
		for _, m := range d.group {
			if m.proc == nil {
				continue
			}
			if s := d.status(m); s.Role == replica.RolePrimary && s.NotReadyReason == "" {
				primary = m
				return nil
			}
		}
		return errors.New("the group has no primary")
	})
	return primary
}

// moveToFar moves the slot of a key to the second shard.
func (d *deployment) moveToFar(key string) {
	d.t.Helper()
	ctx, cancel := context.WithTimeout(d.t.Context(), timeout)
	defer cancel()
	far := service + "." + d.far.shard
	d.must(d.mover.Run(ctx, mover.To(far, []int{int(slot.Of(key))}), far))
}

func (d *deployment) call(method, key string) (string, error) {
	ctx, cancel := context.WithTimeout(d.t.Context(), timeout)
	defer cancel()
	return weekly.Call(ctx, d.conn, method, key)
}

// awaitReply calls a read-only method until it has the given reply.
func (d *deployment) awaitReply(method, key, want string) {
	d.t.Helper()
	d.await(func() error {
		if got, err := d.call(method, key); got != want {
			return fmt.Errorf("%s(%s) = %q, %v; want %q", method, key, got, status.Code(err), want)
		}
		return nil
	})
}

// await calls check until it returns nil.
func (d *deployment) await(check func() error) {
	d.t.Helper()
	if err := process.Poll(d.t.Context(), timeout, check); err != nil {
		d.t.Fatal(err)
	}
}

// wantNoQuarantine reads the logs, so it covers the processes that have ended too.
func (d *deployment) wantNoQuarantine() {
	d.t.Helper()
	for _, m := range d.all() {
		for line := range strings.Lines(d.read(m.name + ".log")) {
			if strings.Contains(line, "quarantin") || strings.Contains(line, "differs") {
				d.t.Errorf("%s has logged %s", m.name, line)
			}
		}
	}
}
