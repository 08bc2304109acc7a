package main

import (
	"context"
	"errors"
	"flag"
	"fmt"
	"io"
	"net"
	"os"
	"sync"
	"sync/atomic"
	"time"

	"gonum.org/v1/plot/plotter"
	"google.golang.org/grpc"
	"google.golang.org/protobuf/types/known/wrapperspb"

	"github.com/understudy-rpc/understudy/bench/internal/cli"
	"github.com/understudy-rpc/understudy/bench/node"
	"github.com/understudy-rpc/understudy/bench/report"
	"github.com/understudy-rpc/understudy/internal/testutil/process"
	"github.com/understudy-rpc/understudy/test/harness/etcdnode"
)

// soak checks that memory use stays flat under repeated faults. Each replica runs with default
// limits in its own cgroup.
type soak struct {
	length   time.Duration
	etcdCfg  etcdnode.Config
	etcd     *etcdnode.Node
	group    *node.Group
	began    time.Time
	progress io.Writer
	replicas []*soakReplica
	idle     []*grpc.ClientConn

	calls, failed atomic.Int64
	logOnce       sync.Once // only the first failure is printed
}

// soakReplica is one replica of the soak test. The last of the four joins and leaves in each cycle;
// the others run throughout.
type soakReplica struct {
	name   string
	cgroup *cgroup
	curve  plotter.XYs // memory samples: X in minutes, Y in MiB
}

const (
	cgroupLimit = 512 << 20
	soakCycle   = time.Minute
	soakTimeout = 30 * time.Second // of a call, and of a change of the in-sync set
	soakCallers = 8                // continuous callers, each with its own connection
	soakIdle    = 64               // clients that make one call in each cycle
	idleReply   = 1 << 20          // reply size for the idle clients' calls
	soakCrashes = 8                // clients that crash in each cycle
	soakMaxMiB  = 256              // highest acceptable memory use per replica
)

// soakMain runs the test.
func soakMain(args []string, out, errOut io.Writer) error {
	s := &soak{progress: errOut}
	var plot string
	err := cli.Parse("soak", args, errOut, func(f *flag.FlagSet) {
		f.DurationVar(&s.length, "duration", 10*time.Minute, "test duration; one cycle of faults takes a minute")
		f.StringVar(&plot, "plot", "../docs/memory.svg", "output `file` for the memory plot; empty disables it")
	}, func() error {
		return cli.ErrorIf(s.length < 3*soakCycle, "-duration must be at least %v", 3*soakCycle)
	})
	if err != nil {
		return err
	}
	ctx, cancel := cli.Interruptible(2*s.length + time.Minute)
	defer cancel()
	defer s.end()
	if err := s.begin(ctx); err != nil {
		return err
	}
	if err := s.run(ctx); err != nil {
		for _, p := range s.group.Replicas {
			if p != nil {
				fmt.Fprintf(errOut, "last log lines of %s:\n%s\n", p.Name, p.Log())
			}
		}
		return err
	}
	if plot != "" {
		if err := s.chart().WriteFile(plot); err != nil {
			return err
		}
	}
	return s.evaluate(out)
}

// begin starts etcd and three replicas. It creates the cgroups first, to fail early without them.
func (s *soak) begin(ctx context.Context) error {
	for i := range 4 {
		name := node.NameOf(i)
		c, err := newCgroup(fmt.Sprintf("understudy-soak-%d-%s", os.Getpid(), name), cgroupLimit)
		if err != nil {
			return err
		}
		s.replicas = append(s.replicas, &soakReplica{name: name, cgroup: c})
	}
	var err, peersErr, dirErr error
	s.etcdCfg.Listen, err = process.FreeAddr()
	s.etcdCfg.Peers, peersErr = process.FreeAddr()
	s.etcdCfg.Dir, dirErr = os.MkdirTemp("", "soak-")
	if err := errors.Join(err, peersErr, dirErr); err != nil {
		return err
	}
	if s.etcd, err = etcdnode.Start(ctx, s.etcdCfg); err != nil {
		return err
	}
	s.group, err = node.NewGroup(node.Spec{
		Etcd: s.etcd.Addr, Name: "soak", Size: len(s.replicas), Command: "soak-replica", Timeout: soakTimeout,
	})
	if err != nil {
		return err
	}
	for i := range 3 { // start sequentially, so that the first creates the group
		if err := s.start(ctx, i); err != nil {
			return err
		}
	}
	s.began = time.Now()
	return nil
}

// start starts replica i in its cgroup, and waits until it is in-sync.
func (s *soak) start(ctx context.Context, i int, args ...string) error {
	if err := s.group.Start(i, append(args, "-within", s.replicas[i].cgroup.path)...); err != nil {
		return err
	}
	_, err := s.group.Await(ctx, node.View.IsFormed)
	return err
}

func (s *soak) end() {
	for _, c := range s.idle {
		_ = c.Close()
	}
	if s.group != nil {
		s.group.Stop()
	}
	for _, r := range s.replicas {
		r.cgroup.remove()
	}
	if s.etcd != nil {
		_ = s.etcd.Stop()
	}
	if s.etcdCfg.Dir != "" {
		_ = os.RemoveAll(s.etcdCfg.Dir)
	}
}

// run generates load and repeats the fault cycle.
func (s *soak) run(ctx context.Context) error {
	ctx, cancel := context.WithCancelCause(ctx)
	var running sync.WaitGroup
	defer running.Wait()
	defer cancel(nil)
	running.Go(func() {
		if err := s.watch(ctx); err != nil {
			cancel(err)
		}
	})
	for range soakCallers {
		conn, err := s.dial(nil)
		if err != nil {
			return err
		}
		running.Go(func() {
			defer conn.Close()
			for n := 0; ctx.Err() == nil; n++ {
				size := 2 << 10
				if n%50 == 0 {
					size = 256 << 10 // about 3 MB/s in total; more would overflow the log kept for the joiner
				}
				s.call(ctx, conn, size, size)
				time.Sleep(20 * time.Millisecond)
			}
		})
	}
	for range soakIdle {
		conn, err := s.dial(nil)
		if err != nil {
			return err
		}
		s.idle = append(s.idle, conn)
	}
	for n := 1; s.length-time.Since(s.began) >= soakCycle/2; n++ {
		if err := s.cycle(ctx, n); err != nil {
			return err
		}
		fmt.Fprintf(s.progress, "%v: %d calls, %d failed; MiB per replica (total, library):%s\n",
			time.Since(s.began).Round(time.Second), s.calls.Load(), s.failed.Load(), s.formatMemory(ctx))
	}
	return nil
}

// cycle injects each fault once, then sleeps until the end of cycle n.
func (s *soak) cycle(ctx context.Context, n int) error {
	pause := func(d time.Duration) {
		select {
		case <-time.After(d):
		case <-ctx.Done():
		}
	}
	for _, conn := range s.idle { // these clients then idle until the next cycle
		s.call(ctx, conn, 100, idleReply)
	}
	if err := s.crashClients(ctx); err != nil {
		return err
	}
	pause(3 * time.Second)

	if _, err := s.group.View(ctx, node.DoStatus); err != nil {
		return err
	}
	backups := s.group.Backups()
	stuck := backups[n%len(backups)] // one that is evicted every minute serves probations of up to a whole cycle
	for _, c := range []string{doHang, doResume} {
		if err := s.group.Tell(ctx, stuck, c); err != nil {
			return err
		}
		pause(8 * time.Second)
	}

	const joiner = 3
	if err := s.start(ctx, joiner, "-slow", "10s"); err != nil {
		return err
	}
	s.group.Replicas[joiner].Shutdown(soakTimeout)
	s.group.Replicas[joiner] = nil

	if err := s.etcd.Stop(); err != nil {
		return err
	}
	pause(5 * time.Second)
	var err error
	if s.etcd, err = etcdnode.Start(ctx, s.etcdCfg); err != nil {
		return err
	}
	if _, err := s.group.Await(ctx, node.View.IsFormed); err != nil {
		return err
	}
	pause(time.Until(s.began.Add(time.Duration(n) * soakCycle)))
	return context.Cause(ctx)
}

// crashClients simulates clients that crash during calls and leave their connections half-open.
func (s *soak) crashClients(ctx context.Context) error {
	for range soakCrashes {
		hole := new(blackhole)
		conn, err := s.dial(hole)
		if err != nil {
			return err
		}
		s.call(ctx, conn, 100, 64<<10)
		ctx, cancel := context.WithTimeout(ctx, time.Second)
		for range 16 {
			go func() {
				_ = conn.Invoke(ctx, exchangeMethod, blobRequest(64<<10, 64<<10), new(wrapperspb.BytesValue))
			}()
		}
		time.Sleep(2 * time.Millisecond)
		hole.dead.Store(true)
		time.AfterFunc(time.Second, func() {
			cancel()
			_ = conn.Close()
		})
	}
	return nil
}

// blackhole is a dialer that simulates a host failure. Once dead is set, its connections drop all
// writes, and the server sees no close.
type blackhole struct{ dead atomic.Bool }

func (h *blackhole) dial(ctx context.Context, addr string) (net.Conn, error) {
	conn, err := new(net.Dialer).DialContext(ctx, "tcp", addr)
	return &blackholeConn{conn, h}, err
}

type blackholeConn struct {
	net.Conn
	hole *blackhole
}

// Write implements net.Conn.
func (c *blackholeConn) Write(b []byte) (int, error) {
	if c.hole.dead.Load() {
		return len(b), nil
	}
	return c.Conn.Write(b)
}

// Close implements net.Conn. A dead connection stays open for longer than the server's timeouts.
func (c *blackholeConn) Close() error {
	if !c.hole.dead.Load() {
		return c.Conn.Close()
	}
	time.AfterFunc(soakCycle, func() { _ = c.Conn.Close() })
	return c.Conn.SetReadDeadline(time.Now())
}

func (s *soak) dial(hole *blackhole) (*grpc.ClientConn, error) {
	var options []grpc.DialOption
	if hole != nil {
		options = append(options, grpc.WithContextDialer(hole.dial))
	}
	return node.Dial(s.group.Etcd+"/"+s.group.Name, options...)
}

// call makes one call. An error fails the soak test.
func (s *soak) call(ctx context.Context, conn *grpc.ClientConn, size, reply int) {
	within, cancel := context.WithTimeout(ctx, soakTimeout)
	defer cancel()
	err := conn.Invoke(within, exchangeMethod, blobRequest(size, reply), new(wrapperspb.BytesValue))
	if ctx.Err() != nil {
		return
	}
	s.calls.Add(1)
	if err != nil {
		s.failed.Add(1)
		s.logOnce.Do(func() { fmt.Fprintf(s.progress, "call failed: %v\n", err) })
	}
}

// watch reads the replicas' memory every second.
func (s *soak) watch(ctx context.Context) error {
	for tick := time.Tick(time.Second); ; {
		for _, r := range s.replicas {
			bytes, err := r.cgroup.memory()
			if err != nil {
				return err
			}
			r.curve = append(r.curve, plotter.XY{X: time.Since(s.began).Minutes(), Y: float64(bytes) / (1 << 20)})
		}
		select {
		case <-tick:
		case <-ctx.Done():
			return nil
		}
	}
}

// formatMemory returns each permanent replica's total and library-accounted memory in MiB.
func (s *soak) formatMemory(ctx context.Context) (text string) {
	for i, r := range s.replicas[:3] {
		e, err := node.Ask(ctx, s.group.Replicas[i], node.Command{Do: node.DoStatus})
		bytes, readErr := r.cgroup.memory()
		if err != nil || readErr != nil {
			continue
		}
		text += fmt.Sprintf(" %s %d, %d;", r.name, bytes>>20, e.MemoryUsed>>20)
	}
	return text
}

func (s *soak) chart() report.Chart {
	c := report.Chart{X: "minutes", Y: "MiB",
		Title: fmt.Sprintf("replica memory with a limit of %d MiB each", cgroupLimit>>20)}
	for _, r := range s.replicas {
		c.Lines = append(c.Lines, report.Line{Name: r.name, Points: r.curve})
	}
	c.Lines[3].Name += ", rejoins in each cycle"
	return c
}

// evaluate returns an error if memory grew or exceeded its limit, or if a call failed. It compares
// early with late cycles and ignores the first, in which the heaps warm up.
func (s *soak) evaluate(out io.Writer) error {
	cycles := int(s.length / soakCycle)
	some := (cycles - 1) / 2
	var early, late, hi float64 // maxima over the replicas
	var err error
	for i, r := range s.replicas {
		before := r.average(1, 1+some)
		after := r.average(cycles-some, cycles)
		early = max(early, before)
		late = max(late, after)
		for _, p := range r.curve {
			hi = max(hi, p.Y)
		}
		if i < 3 && after > before*1.1+8 {
			err = errors.Join(err, fmt.Errorf("%s: mean memory grew from %.0f to %.0f MiB", r.name, before, after))
		}
	}
	if hi > soakMaxMiB {
		err = errors.Join(err, fmt.Errorf("peak memory is %.0f MiB, want at most %d", hi, soakMaxMiB))
	}
	if n := s.failed.Load(); n > 0 {
		err = errors.Join(err, fmt.Errorf("%d calls failed", n))
	}
	fmt.Fprintf(out, "duration=%v calls=%d failed=%d early_mib=%.0f late_mib=%.0f most_mib=%.0f\n",
		s.length, s.calls.Load(), s.failed.Load(), early, late, hi)
	return err
}

// average returns the replica's mean memory in MiB over the cycles in [from, to).
func (r *soakReplica) average(from, to int) (mean float64) {
	n := 0.0
	for _, p := range r.curve {
		if at := p.X / soakCycle.Minutes(); at >= float64(from) && at < float64(to) {
			mean += p.Y
			n++
		}
	}
	return mean / max(n, 1)
}
