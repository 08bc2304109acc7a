package main

import (
	"context"
	"errors"
	"flag"
	"fmt"
	"io"
	"net"
	"os"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"gonum.org/v1/plot/plotter"
	"google.golang.org/grpc"
	"google.golang.org/protobuf/types/known/wrapperspb"

	"github.com/understudy-rpc/understudy/interceptor"
	"github.com/understudy-rpc/understudy/internal/testutil/process"
	"github.com/understudy-rpc/understudy/test/harness/etcdnode"
)

// A soak is a group whose replicas have a cgroup each, and all defaults. It lives through the same
// troubles again and again, and its memory is to stay as it is.
type soak struct {
	length   time.Duration
	etcdAt   etcdnode.Config
	etcd     *etcdnode.Node
	target   string
	began    time.Time
	progress io.Writer
	replicas []*soaked
	idle     []*grpc.ClientConn

	calls, failed atomic.Int64
	why           sync.Once // the first failure is told
}

// soaked is one of its replicas. The last one joins again and again; the others live for as long as
// the soak.
type soaked struct {
	name, peers string
	cell        *cell
	child       *child
	curve       plotter.XYs // minutes, MiB
}

const (
	cellSize   = 512 << 20
	soakCycle  = time.Minute
	soakCalls  = 8       // callers that call all the time, each with a connection of its own
	soakIdle   = 64      // clients that make one call in each cycle
	idleReply  = 1 << 20 // and have such a reply
	soakGone   = 8       // clients that vanish in each cycle
	soakAtMost = 256     // MiB that a replica may have
)

// soakMain is the subcommand soak.
func soakMain(args []string, out, errOut io.Writer) error {
	s := &soak{progress: errOut}
	var plot string
	err := parse("soak", args, errOut, func(f *flag.FlagSet) {
		f.DurationVar(&s.length, "duration", 10*time.Minute, "how long; a cycle of troubles takes a minute")
		f.StringVar(&plot, "plot", "../docs/memory.svg", "the `file` that the curves are drawn in; empty: none")
	}, func() error {
		return complain(s.length < 3*soakCycle, "-duration must be at least %v", 3*soakCycle)
	})
	if err != nil {
		return err
	}
	ctx, cancel := interruptible(2*s.length + time.Minute)
	defer cancel()
	defer s.end()
	if err := s.begin(ctx); err != nil {
		return err
	}
	if err := s.run(ctx); err != nil {
		for _, r := range s.replicas {
			if r.child != nil {
				fmt.Fprintf(errOut, "the end of %s's log:\n%s\n", r.name, r.child.Log())
			}
		}
		return err
	}
	if plot != "" {
		if err := s.chart().writeFile(plot); err != nil {
			return err
		}
	}
	return s.judge(out)
}

// begin makes the cgroups first: without them nothing is shown.
func (s *soak) begin(ctx context.Context) error {
	for i := range 4 {
		name := nameOf(i)
		c, err := newCell(fmt.Sprintf("understudy-soak-%d-%s", os.Getpid(), name), cellSize)
		if err != nil {
			return err
		}
		r := &soaked{name: name, cell: c}
		s.replicas = append(s.replicas, r)
		if r.peers, err = process.FreeAddr(); err != nil {
			return err
		}
	}
	var err, noPeers, noFolder error
	s.etcdAt.Listen, err = process.FreeAddr()
	s.etcdAt.Peers, noPeers = process.FreeAddr()
	s.etcdAt.Dir, noFolder = os.MkdirTemp("", "soak-")
	if err := errors.Join(err, noPeers, noFolder); err != nil {
		return err
	}
	if s.etcd, err = etcdnode.Start(ctx, s.etcdAt); err != nil {
		return err
	}
	s.target = s.etcd.Addr + "/soak"
	for i, r := range s.replicas[:3] {
		if err := s.start(r); err != nil {
			return err
		}
		if err := s.await(ctx, i+1); err != nil { // one after the other: the first makes the group
			return err
		}
	}
	s.began = time.Now()
	return nil
}

func (s *soak) start(r *soaked, args ...string) (err error) {
	r.child, err = startChild("", r.name, append([]string{"pantry", "-name", r.name, "-target", "etcd://" + s.target,
		"-peers", r.peers, "-within", r.cell.path}, args...)...)
	return err
}

func (s *soak) end() {
	for _, c := range s.idle {
		_ = c.Close()
	}
	for _, r := range s.replicas {
		if r.child != nil {
			r.child.KillAndWait()
		}
		r.cell.remove()
	}
	if s.etcd != nil {
		_ = s.etcd.Stop()
	}
	if s.etcdAt.Dir != "" {
		_ = os.RemoveAll(s.etcdAt.Dir)
	}
}

// members says how many are in-sync, and who leads; nil: nobody does.
func (s *soak) members(ctx context.Context) (n int, leader *soaked) {
	for _, r := range s.replicas {
		if r.child == nil {
			continue
		}
		e, err := r.child.ask(ctx, command{Do: doStanding}, askTimeout)
		if err == nil && e.Server != nil && e.Server.Standing.Leads {
			n, leader = e.Server.Standing.Members, r
		}
	}
	return n, leader
}

// await waits until so many are in-sync.
func (s *soak) await(ctx context.Context, n int) error {
	ctx, cancel := context.WithTimeoutCause(ctx, startTimeout, fmt.Errorf("no %d replicas are in-sync", n))
	defer cancel()
	for {
		if has, leader := s.members(ctx); leader != nil && has == n {
			return nil
		}
		for _, r := range s.replicas {
			if r.child != nil && r.child.Exited() {
				return r.child.ExitError()
			}
		}
		select {
		case <-time.After(100 * time.Millisecond):
		case <-ctx.Done():
			return context.Cause(ctx)
		}
	}
}

// run has callers call, and makes the troubles, cycle after cycle.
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
	for range soakCalls {
		conn, err := s.dial(nil)
		if err != nil {
			return err
		}
		running.Go(func() {
			defer conn.Close()
			for n := 0; ctx.Err() == nil; n++ {
				size := 2 << 10
				if n%50 == 0 {
					size = 256 << 10 // together some 3 MB a second: else nobody keeps them for the joiner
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
		if err := s.cycle(ctx, s.began.Add(time.Duration(n)*soakCycle)); err != nil {
			return err
		}
		fmt.Fprintf(s.progress, "%v: %d calls, %d failed; MiB, and what the library keeps of that:%s\n",
			time.Since(s.began).Round(time.Second), s.calls.Load(), s.failed.Load(), s.now(ctx))
	}
	return nil
}

// cycle makes each trouble once, and ends at a time.
func (s *soak) cycle(ctx context.Context, ends time.Time) error {
	pause := func(d time.Duration) {
		select {
		case <-time.After(d):
		case <-ctx.Done():
		}
	}
	for _, conn := range s.idle { // and are idle until the next cycle
		s.call(ctx, conn, 100, idleReply)
	}
	if err := s.vanish(ctx); err != nil {
		return err
	}
	pause(3 * time.Second)

	_, leader := s.members(ctx)
	stuck := slices.IndexFunc(s.replicas[:3], func(r *soaked) bool { return r != leader })
	for _, c := range []string{doHang, doGoOn} {
		if _, err := s.replicas[stuck].child.ask(ctx, command{Do: c}, askTimeout); err != nil {
			return err
		}
		pause(8 * time.Second)
	}

	joiner := s.replicas[3]
	if err := s.start(joiner, "-slow", "10s"); err != nil {
		return err
	}
	if err := s.await(ctx, 4); err != nil {
		return err
	}
	joiner.child.Shutdown(askTimeout)
	joiner.child = nil

	if err := s.etcd.Stop(); err != nil {
		return err
	}
	pause(5 * time.Second)
	var err error
	if s.etcd, err = etcdnode.Start(ctx, s.etcdAt); err != nil {
		return err
	}
	if err := s.await(ctx, 3); err != nil {
		return err
	}
	pause(time.Until(ends))
	return context.Cause(ctx)
}

// vanish has clients that are gone in the middle of their calls, without a word.
func (s *soak) vanish(ctx context.Context) error {
	for range soakGone {
		line := new(deadLine)
		conn, err := s.dial(line)
		if err != nil {
			return err
		}
		s.call(ctx, conn, 100, 64<<10)
		ctx, cancel := context.WithTimeout(ctx, time.Second)
		for range 16 {
			go func() { _ = conn.Invoke(ctx, giveMethod, asksFor(64<<10, 64<<10), new(wrapperspb.BytesValue)) }()
		}
		time.Sleep(2 * time.Millisecond)
		line.dead.Store(true)
		time.AfterFunc(time.Second, func() {
			cancel()
			_ = conn.Close()
		})
	}
	return nil
}

// deadLine is the way of a client whose machine is gone: the other end isn't told.
type deadLine struct{ dead atomic.Bool }

func (l *deadLine) dial(ctx context.Context, addr string) (net.Conn, error) {
	conn, err := new(net.Dialer).DialContext(ctx, "tcp", addr)
	return &deadConn{conn, l}, err
}

type deadConn struct {
	net.Conn
	line *deadLine
}

// Write implements net.Conn.
func (c *deadConn) Write(b []byte) (int, error) {
	if c.line.dead.Load() {
		return len(b), nil
	}
	return c.Conn.Write(b)
}

// Close implements net.Conn: the system keeps the connection for longer than anybody waits for it.
func (c *deadConn) Close() error {
	if !c.line.dead.Load() {
		return c.Conn.Close()
	}
	time.AfterFunc(soakCycle, func() { _ = c.Conn.Close() })
	return c.Conn.SetReadDeadline(time.Now())
}

func (s *soak) dial(line *deadLine) (*grpc.ClientConn, error) {
	options := append(interceptor.DialOptions(), insecureCredentials)
	if line != nil {
		options = append(options, grpc.WithContextDialer(line.dial))
	}
	return grpc.NewClient("replicated://"+s.target, options...)
}

// call makes a call that must end well.
func (s *soak) call(ctx context.Context, conn *grpc.ClientConn, size, reply int) {
	within, cancel := context.WithTimeout(ctx, startTimeout)
	defer cancel()
	err := conn.Invoke(within, giveMethod, asksFor(size, reply), new(wrapperspb.BytesValue))
	if ctx.Err() != nil {
		return
	}
	s.calls.Add(1)
	if err != nil {
		s.failed.Add(1)
		s.why.Do(func() { fmt.Fprintf(s.progress, "a call has failed: %v\n", err) })
	}
}

// watch reads the replicas' memory every second.
func (s *soak) watch(ctx context.Context) error {
	for tick := time.Tick(time.Second); ; {
		for _, r := range s.replicas {
			bytes, err := r.cell.memory()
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

// now is what each replica has.
func (s *soak) now(ctx context.Context) (text string) {
	for _, r := range s.replicas[:3] {
		e, err := r.child.ask(ctx, command{Do: doStanding}, askTimeout)
		bytes, unread := r.cell.memory()
		if err != nil || unread != nil {
			continue
		}
		text += fmt.Sprintf(" %s %d, %d;", r.name, bytes>>20, e.Memory>>20)
	}
	return text
}

func (s *soak) chart() chart {
	c := chart{steps: true, x: "minutes", y: "MiB",
		title: fmt.Sprintf("memory of replicas that may have %d MiB each", cellSize>>20)}
	for _, r := range s.replicas {
		c.lines = append(c.lines, line{r.name, r.curve})
	}
	c.lines[3].name += ", joins again and again"
	return c
}

// judge says whether the memory has stayed as it was, and no call has failed. It compares whole
// cycles, early ones and late ones, and leaves out the first, in which the heaps grow.
func (s *soak) judge(out io.Writer) error {
	cycles := int(s.length / soakCycle)
	some := (cycles - 1) / 2
	var early, late, most float64 // of the replica that had most
	var err error
	for i, r := range s.replicas {
		before, after := r.average(1, 1+some), r.average(cycles-some, cycles)
		early, late = max(early, before), max(late, after)
		for _, p := range r.curve {
			most = max(most, p.Y)
		}
		if i < 3 && after > before*1.1+8 {
			err = errors.Join(err, fmt.Errorf("%s had %.0f MiB on average, and then %.0f", r.name, before, after))
		}
	}
	if most > soakAtMost {
		err = errors.Join(err, fmt.Errorf("a replica had %.0f MiB, and is to have %d at most", most, soakAtMost))
	}
	if n := s.failed.Load(); n > 0 {
		err = errors.Join(err, fmt.Errorf("%d calls have failed", n))
	}
	fmt.Fprintf(out, "duration=%v calls=%d failed=%d early_mib=%.0f late_mib=%.0f most_mib=%.0f\n",
		s.length, s.calls.Load(), s.failed.Load(), early, late, most)
	return err
}

// average is what a replica had from one cycle on up to another.
func (r *soaked) average(from, to int) (mean float64) {
	n := 0.0
	for _, p := range r.curve {
		if at := p.X / soakCycle.Minutes(); at >= float64(from) && at < float64(to) {
			mean += p.Y
			n++
		}
	}
	return mean / max(n, 1)
}
