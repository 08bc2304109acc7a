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

// startReplica starts an extra replica process, named after its host, that w does not track.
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

// startDuplicate briefly runs a second process with a live replica's name, sometimes with different
// credentials. It must be the phase's first fault, because an unreachable replica may legitimately
// be displaced.
func startDuplicate(ctx context.Context, p *phase) (string, error) {
	n := p.pick(p.group.replicas, (*node).isRunning)
	if n == nil || len(p.faults) > 0 {
		return "", nil
	}
	detail := "a second " + n.host
	args := []string{}
	if p.rng.IntN(2) == 0 {
		subdir := filepath.Join(p.w.dir, "others-tls")
		if err := os.MkdirAll(subdir, 0o755); err != nil {
			return "", err
		}
		if err := ledger.WriteTLS(subdir); err != nil {
			return "", err
		}
		detail += ", with other credentials"
		args = []string{"-peer-tls", subdir}
	}
	subdir := fmt.Sprintf("duplicate%d", p.w.phases)
	args = append(args, n.diskArguments(subdir)...)
	defer os.RemoveAll(filepath.Join(n.disk(), subdir)) // the disk is too small to keep two journals
	began := make(chan replica.Status, 1)
	second, err := p.w.startReplica(n.host, n.group.name, n.host+"-duplicate.log", func(e ledger.Event) {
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
		return "", fmt.Errorf("%s took over the name and reached role %s", detail, s.Role)
	case <-second.Done:
	case <-time.After(time.Duration(500+p.rng.IntN(4000)) * time.Millisecond):
	case <-ctx.Done():
		return "", context.Cause(ctx)
	}
	return detail, nil
}

// stopGrace bounds a graceful shutdown in the absence of other faults: 5 s that GracefulStop may
// wait for a connection left half-open by an earlier phase, 1 s for the shutdown, and slack.
const stopGrace = 10 * time.Second

// terminate sends SIGTERM to a replica whose loss the group can survive.
func terminate(ctx context.Context, p *phase) (string, error) {
	r := p.primary()
	if p.rng.IntN(2) == 0 {
		r = p.backup()
	}
	if r == nil || !p.allowLoss(ctx, r) {
		return "", nil
	}
	p.markReplicaImpaired(r.host)
	start := process.Now()
	if err := r.process.Terminate(); err != nil {
		return "", err
	}
	limit := stopGrace
	if len(p.faults) > 0 { // other faults may delay its last calls
		limit = recoveryTimeout
	}
	select {
	case <-r.process.Done:
	case <-time.After(limit):
		r.process.Quit()
		return "", fmt.Errorf("%s did not exit within %v of SIGTERM", r.host, limit)
	case <-ctx.Done():
		return "", context.Cause(ctx)
	}
	took := process.Now() - start
	r.kill()
	return fmt.Sprintf("%s exited after %v", r.host, took.Round(time.Millisecond)), nil
}

// reuseAddress kills a replica and starts one of another group with the same name and address.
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
	return fmt.Sprintf("%s, and group %s reuses its address", detail, other), err
}

// stopForeign kills the replica started by reuseAddress, and checks that it executed no calls.
func (n *node) stopForeign(ctx context.Context) error {
	s := n.foreign
	if s == nil {
		return nil
	}
	n.foreign = nil
	defer s.KillAndWait()
	ctx, cancel := context.WithTimeoutCause(ctx, recoveryTimeout, errors.New("command timed out"))
	defer cancel()
	e, err := s.Call(ctx, ledger.Command{Do: ledger.DoDump})
	switch {
	case err != nil:
		return fmt.Errorf("another group's replica on %s: %w", n.host, err)
	case len(e.Dump.Entries) > 0:
		return fmt.Errorf("another group executed %d calls at the former address of %s", len(e.Dump.Entries),
			n.host)
	}
	return nil
}

// makeHalfOpen makes a process's outgoing connections to replicas permanently half-open.
func makeHalfOpen(ctx context.Context, p *phase) (string, error) {
	n := p.client()
	if p.rng.IntN(2) == 0 {
		n = p.pick(p.group.replicas, (*node).isRunning)
	}
	if n == nil {
		return "", nil
	}
	p.markImpaired(n.host)
	return "from " + n.host, n.command(ctx, ledger.Command{Do: ledger.DoHalfOpen})
}
