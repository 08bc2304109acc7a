package fleet

import (
	"context"
	"errors"
	"fmt"
	"os"
	"strings"
	"sync"
	"time"

	"github.com/understudy-rpc/understudy/bench/control"
	"github.com/understudy-rpc/understudy/bench/internal/cli"
	"github.com/understudy-rpc/understudy/bench/system"
	"github.com/understudy-rpc/understudy/internal/testutil/process"
)

// Fleet is a running system: its server processes and one client process.
type Fleet struct {
	System  system.System
	cfg     Config
	common  []string // arguments for all processes
	Dir     string   // the servers' data directory, removed by Stop
	addrs   []string // server addresses passed to the client, primary first
	peers   []string // fixed peer addresses, which let a restarted server rejoin immediately
	Servers []*control.Child
	Client  *control.Child
	Expect  control.State // expected Adds and Sum on every server

	startEvents uint64 // View.events when the group had formed
	Rejoined    bool   // a YCSB replica has been replaced from a checkpoint
}

// Timeouts and intervals for the processes of a fleet.
const (
	StartTimeout  = 30 * time.Second
	LoadTimeout   = 30 * time.Second // in addition to the load's duration
	settleTimeout = 10 * time.Second
	PollInterval  = 10 * time.Millisecond
	StopGrace     = 2 * time.Second
)

// Start starts the servers, waits for them to form a group, and starts the client. The caller
// must call Stop even if it returns an error.
func Start(ctx context.Context, s system.System, cfg Config, etcd string) (f *Fleet, err error) {
	group := fmt.Sprintf("bench-%s-%x", s.Name, time.Now().UnixNano())
	f = &Fleet{System: s, cfg: cfg, common: []string{"-etcd", etcd, "-group", group}}
	f.common = appendFlag(f.common, "-delay", cfg.Delay)
	if cfg.Program == "" && !cfg.NoBallast && !s.Production { // older revisions lack the flag
		f.common = append(f.common, "-ballast")
	}
	if !s.Raft && cfg.Groups > 1 {
		f.common = appendFlag(f.common, "-groups", cfg.Groups)
	}
	if f.Dir, err = os.MkdirTemp("", "bench-"+s.Name+"-"); err != nil {
		return f, err
	}
	if s.Prepare != nil {
		if err := s.Prepare(ctx, system.Target{Etcd: etcd, Group: group, Dir: f.Dir}); err != nil {
			return f, err
		}
	}
	count := 1
	if s.Replicated {
		count = cfg.Replicas
	}
	for i := range count {
		peers, err := process.FreeAddr()
		if err != nil {
			return f, err
		}
		f.peers = append(f.peers, peers)
		p, err := f.startServer(i)
		if err != nil {
			return f, err
		}
		f.Servers = append(f.Servers, p)
	}
	timeout := StartTimeout
	if s.External {
		timeout += system.RestateStartTimeout
	}
	ctx, cancel := context.WithTimeoutCause(ctx, timeout, errors.New("timed out forming the group"))
	defer cancel()
	if s.Raft {
		if err := f.join(ctx, timeout); err != nil {
			return f, err
		}
	}
	v, err := f.Await(ctx, View.CheckFormed)
	if err != nil {
		return f, err
	}
	f.addrs, f.startEvents = []string{v.Primary().Addr}, v.events()
	for _, r := range v {
		if r.Addr != f.addrs[0] {
			f.addrs = append(f.addrs, r.Addr)
		}
	}
	f.Client, err = f.startClient("client")
	return f, err
}

// appendFlag appends a flag unless its value is zero. Omitting defaults keeps the command line
// valid for older revisions that lack the flag.
func appendFlag[T comparable](args []string, flag string, value T) []string {
	var none T
	if value == none {
		return args
	}
	return append(args, flag, fmt.Sprint(value))
}

// startServer starts or restarts server i.
func (f *Fleet) startServer(i int) (*control.Child, error) {
	name := nameOf(i)
	args := []string{"server", f.System.Name, "-name", name, "-folder", f.Dir}
	if f.cfg.Program == "" { // older revisions lack -peers, which only restarts need
		args = append(args, "-peers", f.peers[i])
	}
	if f.cfg.Tight {
		args = append(args, "-tight")
	}
	args = appendFlag(args, "-bulk", f.cfg.Bulk)
	args = appendFlag(args, "-archive", f.cfg.Archive)
	args = appendFlag(args, "-turn", f.cfg.Turn)
	return control.StartChild(f.cfg.Program, f.System.Name+" "+name, append(args, f.common...)...)
}

// startClient starts a client process. The servers must be running.
func (f *Fleet) startClient(name string) (*control.Child, error) {
	args := []string{"client", f.System.Name, "-servers", strings.Join(f.addrs, ","), "-request",
		fmt.Sprint(f.cfg.Request)}
	args = appendFlag(args, "-deadline", f.cfg.Deadline)
	args = appendFlag(args, "-sessions", f.cfg.Sessions)
	args = appendFlag(args, "-think", f.cfg.Think)
	args = appendFlag(args, "-attempt", f.cfg.Attempt)
	if f.System.Prepare != nil {
		args = append(args, "-folder", f.Dir)
	}
	if f.cfg.Streams && !f.System.Unary {
		args = append(args, "-streams")
	}
	return control.StartChild(f.cfg.Program, f.System.Name+" "+name, append(args, f.common...)...)
}

// StartAll starts the named systems concurrently. The caller must call StopAll even if it
// returns an error.
func StartAll(ctx context.Context, names []string, cfg Config, etcd string) ([]*Fleet, error) {
	fleets := make([]*Fleet, len(names))
	errs := make([]error, len(names))
	var starting sync.WaitGroup
	for i, name := range names {
		s, _ := system.Find(name)
		starting.Go(func() { fleets[i], errs[i] = Start(ctx, s, cfg, etcd) })
	}
	starting.Wait()
	return fleets, errors.Join(errs...)
}

// StopAll stops the fleets concurrently.
func StopAll(fleets []*Fleet) {
	var stopping sync.WaitGroup
	for _, f := range fleets {
		stopping.Go(f.Stop)
	}
	stopping.Wait()
}

// CheckAll calls Check for each fleet.
func CheckAll(ctx context.Context, fleets []*Fleet) (err error) {
	for _, f := range fleets {
		err = errors.Join(err, f.Check(ctx))
	}
	return err
}

// join sends the member list to each Raft server.
func (f *Fleet) join(ctx context.Context, timeout time.Duration) error {
	v, err := f.Await(ctx, func(View) error { return nil })
	if err != nil {
		return err
	}
	all := make([]control.Peer, len(v))
	for i, r := range v {
		all[i] = control.Peer{ID: uint64(i + 1), Name: nameOf(i), Addr: r.PeerAddr}
	}
	return f.EachServer(ctx, control.Command{Do: control.DoJoin, Peers: all}, timeout, func(int, control.Event) {})
}

// nameOf returns the name of server i.
func nameOf(i int) string { return string(rune('a' + i)) }

// Stop stops all processes concurrently and removes their files.
func (f *Fleet) Stop() {
	var stopping sync.WaitGroup
	for _, p := range f.processes() {
		stopping.Go(func() { p.Shutdown(StopGrace) })
	}
	stopping.Wait()
	if f.Dir != "" {
		os.RemoveAll(f.Dir)
	}
}

func (f *Fleet) processes() []*control.Child {
	all := append([]*control.Child(nil), f.Servers...)
	if f.Client != nil {
		all = append(all, f.Client)
	}
	return all
}

// Check compares the servers' states with each other and with the client's totals.
func (f *Fleet) Check(ctx context.Context) error {
	if f.System.External {
		return f.checkTotals(ctx, 0)
	}
	v, err := f.View(ctx)
	if err != nil {
		return err
	}
	expect := f.Expect
	expect.History = v.Primary().State.History
	for i, r := range v {
		if r.State != expect && (!f.System.Passive || i == v.Leader()) {
			err = errors.Join(err,
				fmt.Errorf("%s: server %c has state %+v, want %+v", f.System.Name, 'a'+i, r.State,
					expect))
		}
	}
	return err
}

// checkTotals asks server i of an external system for the state of the cluster until that equals
// the client's totals.
func (f *Fleet) checkTotals(ctx context.Context, i int) error {
	ctx, cancel := context.WithTimeoutCause(ctx, StartTimeout, errStateMismatch)
	defer cancel()
	for {
		e, err := f.Servers[i].Request(ctx, control.Command{Do: control.DoTotals}, control.RequestTimeout)
		if err == nil {
			err = cli.ErrorIf(e.Server.State != f.Expect, "the state is %+v, want %+v", e.Server.State, f.Expect)
		}
		if err == nil {
			return nil
		}
		if pauseErr := cli.Pause(ctx, 20*PollInterval); pauseErr != nil {
			return fmt.Errorf("%s: %w: %w", f.System.Name, pauseErr, err)
		}
	}
}

// each sends a command to all processes concurrently and passes each reply to the callback. The
// client has the last index.
func (f *Fleet) each(ctx context.Context, c control.Command, then func(i int, e control.Event)) error {
	return RequestAll(ctx, f.processes(), c, control.RequestTimeout, then)
}

// EachServer is [RequestAll] for the servers.
func (f *Fleet) EachServer(
	ctx context.Context, c control.Command, timeout time.Duration, then func(i int, e control.Event),
) error {
	return RequestAll(ctx, f.Servers, c, timeout, then)
}

// RequestAll sends c to the processes concurrently. It calls then, also concurrently, with the
// index and the reply of each that succeeds.
func RequestAll(
	ctx context.Context, all []*control.Child, c control.Command, timeout time.Duration, then func(i int,
		e control.Event),
) error {
	errs := make([]error, len(all))
	var wg sync.WaitGroup
	for i, p := range all {
		wg.Go(func() {
			e, err := p.Request(ctx, c, timeout)
			errs[i] = err
			if err == nil {
				then(i, e)
			}
		})
	}
	wg.Wait()
	return errors.Join(errs...)
}

// Restart restarts the given servers, which must have exited.
func (f *Fleet) Restart(victims []int) error {
	for _, i := range victims {
		p, err := f.startServer(i)
		if err != nil {
			return err
		}
		f.Servers[i] = p
	}
	return nil
}
