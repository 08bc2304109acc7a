//go:build linux

package chaos

import (
	"context"
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"time"

	"github.com/understudy-rpc/understudy/internal/testutil/process"
	"github.com/understudy-rpc/understudy/replica"
	"github.com/understudy-rpc/understudy/test/harness/ledger"
)

// Here processes are started that shouldn't be, or where another one was, and replicas are asked to
// end.

// startReplica starts a replica of a group beside what the world knows: its name is that of the
// host that it is on.
func (w *world) startReplica(
	host, group, log string, onEvent func(ledger.Event), args ...string,
) (*ledger.Process, error) {
	file, err := os.OpenFile(filepath.Join(w.dir, log), os.O_CREATE|os.O_APPEND|os.O_WRONLY, 0o644)
	if err != nil {
		return nil, err
	}
	argv := append(w.net.on(host), filepath.Join(w.bin, "ledger"), "replica", "-etcd", w.endpoints(), "-via",
		w.net.via(host),
		"-group", group, "-name", host, "-host", w.net.addr(host), "-level", w.level.String())
	return process.StartChild[ledger.Command](spec(host, append(argv, args...), file), onEvent)
}

// twin starts a second process of a name that lives, for a while: with the group's credentials, or
// with others. Nobody else is hurt yet: who can't be reached may be replaced.
func startDuplicate(ctx context.Context, p *phase) (string, error) {
	n := p.pick(p.group.replicas, (*node).isRunning)
	if n == nil || len(p.faults) > 0 {
		return "", nil
	}
	detail, args := "a second "+n.host, []string{}
	if p.rng.IntN(2) == 0 {
		subdir := filepath.Join(p.w.dir, "others-tls")
		if err := os.MkdirAll(subdir, 0o755); err != nil {
			return "", err
		}
		if err := ledger.WriteTLS(subdir); err != nil {
			return "", err
		}
		detail, args = detail+", with other credentials", []string{"-peer-tls", subdir}
	}
	subdir := fmt.Sprintf("twin%d", p.w.phases)
	args = append(args, n.diskArguments(subdir)...)
	defer os.RemoveAll(filepath.Join(n.disk(), subdir)) // which has no room for two for long
	began := make(chan replica.Status, 1)
	second, err := p.w.startReplica(n.host, n.group.name, n.host+"-twin.log", func(e ledger.Event) {
		if e.Status != nil && e.Status.Role != replica.RoleJoining && e.Status.Role != replica.RoleStopped {
			select {
			case began <- *e.Status:
			default:
			}
		}
	}, args...)
	if err != nil {
		return "", err
	}
	defer second.KillAndWait()
	select {
	case s := <-began:
		return "", fmt.Errorf("%s has the name: it is %s", detail, s.Role)
	case <-second.Done:
	case <-time.After(time.Duration(500+p.rng.IntN(4000)) * time.Millisecond):
	case <-ctx.Done():
		return "", context.Cause(ctx)
	}
	return detail, nil
}

// stopGrace is how long a replica may take that is asked to end while there is nothing else wrong:
// the 5 s for which gRPC's GracefulStop waits for a connection whose other end doesn't answer, as
// one that is half-open since an earlier phase; 1 s; and what a busy machine adds.
const stopGrace = 10 * time.Second

// terminate asks a replica to end, as a supervisor does, unless it is the last one in-sync.
func terminate(ctx context.Context, p *phase) (string, error) {
	r := p.primary()
	if p.rng.IntN(2) == 0 {
		r = p.backup()
	}
	if r == nil || !p.allowLoss(ctx, r) {
		return "", nil
	}
	start := process.Now()
	if err := r.process.Terminate(); err != nil {
		return "", err
	}
	limit := stopGrace
	if len(p.faults) > 0 { // its last calls may be held up
		limit = recoveryTimeout
	}
	select {
	case <-r.process.Done:
	case <-time.After(limit):
		r.process.Quit()
		return "", fmt.Errorf("%s is terminated, and doesn't end within %v", r.host, limit)
	case <-ctx.Done():
		return "", context.Cause(ctx)
	}
	p.replicaImpaired = true
	took := process.Now() - start
	r.kill()
	return fmt.Sprintf("%s ends within %v", r.host, took.Round(time.Millisecond)), nil
}

// reuseAddress kills a replica, and starts one of another group where it was, of the same name.
func reuseAddress(ctx context.Context, p *phase) (string, error) {
	r := p.pick(p.group.replicas, (*node).isRunning)
	if p.rng.IntN(2) == 0 {
		r = p.primary()
	}
	detail, err := p.killReplica(ctx, r, nil)
	if err != nil || detail == "" {
		return "", err
	}
	p.w.foreignGroups++
	other := fmt.Sprintf("other%d", p.w.foreignGroups)
	r.foreign, err = p.w.startReplica(r.host, other, r.host+"-other.log", func(ledger.Event) {},
		"-port", replicaPort, "-peer-port", peerPort)
	p.hold = max(p.hold, time.Duration(500+p.rng.IntN(3000))*time.Millisecond)
	return fmt.Sprintf("%s, and group %s is there", detail, other), err
}

// evict ends the process of another group on this host, which must not have executed anything.
func (n *node) stopForeign(ctx context.Context) error {
	s := n.foreign
	if s == nil {
		return nil
	}
	n.foreign = nil
	defer s.KillAndWait()
	ctx, cancel := context.WithTimeoutCause(ctx, recoveryTimeout, errors.New("no answer"))
	defer cancel()
	e, err := s.Call(ctx, ledger.Command{Do: ledger.DoDump})
	switch {
	case err != nil:
		return fmt.Errorf("another group's replica on %s: %w", n.host, err)
	case len(e.Dump.Entries) > 0:
		return fmt.Errorf("%d calls were executed by another group, at the address that was %s's", len(e.Dump.Entries),
			n.host)
	}
	return nil
}

// strand leaves the connections half-open that a process has dialled to replicas: they never heal.
func makeHalfOpen(ctx context.Context, p *phase) (string, error) {
	n := p.client()
	if p.rng.IntN(2) == 0 {
		n = p.pick(p.group.replicas, (*node).isRunning)
	}
	if n == nil {
		return "", nil
	}
	p.markImpaired(n.host)
	return "those that " + n.host + " has dialled", n.command(ctx, ledger.Command{Do: ledger.DoHalfOpen})
}
