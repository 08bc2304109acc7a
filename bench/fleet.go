package main

import (
	"context"
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"strings"
	"sync"
	"time"

	"github.com/understudy-rpc/understudy/internal/testutil/process"
)

// fleet is a running system: its server processes and one client process.
type fleet struct {
	system  system
	cfg     config
	common  []string // arguments for all processes
	dir     string   // the servers' data directory, removed by stop
	addrs   []string // server addresses passed to the client, primary first
	peers   []string // fixed peer addresses, which let a restarted server rejoin immediately
	servers []*child
	client  *child
	expect  state // expected Adds and Sum on every server

	startEvents uint64 // view.events when the group had formed
	rejoined    bool   // a YCSB replica has been replaced from a checkpoint
}

const (
	startTimeout   = 30 * time.Second
	requestTimeout = 30 * time.Second
	loadTimeout    = 30 * time.Second // in addition to the load's duration
	settleTimeout  = 10 * time.Second
	pollInterval   = 10 * time.Millisecond
	stopGrace      = 2 * time.Second
)

// startFleet starts the servers, waits for them to form a group, and starts the client. The caller
// must call stop even if it returns an error.
func startFleet(ctx context.Context, s system, cfg config, etcd string) (f *fleet, err error) {
	f = &fleet{system: s, cfg: cfg, common: []string{
		"-etcd", etcd, "-group", fmt.Sprintf("bench-%s-%x", s.name, time.Now().UnixNano()),
	}}
	f.common = appendFlag(f.common, "-delay", cfg.Delay)
	if cfg.Program == "" && !cfg.NoBallast { // older revisions lack the flag
		f.common = append(f.common, "-ballast")
	}
	if !s.raft && cfg.Groups > 1 {
		f.common = appendFlag(f.common, "-groups", cfg.Groups)
	}
	if f.dir, err = os.MkdirTemp("", "bench-"+s.name+"-"); err != nil {
		return f, err
	}
	count := 1
	if s.replicated {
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
		f.servers = append(f.servers, p)
	}
	ctx, cancel := context.WithTimeoutCause(ctx, startTimeout, errors.New("timed out forming the group"))
	defer cancel()
	if s.raft {
		if err := f.join(ctx); err != nil {
			return f, err
		}
	}
	v, err := f.await(ctx, view.checkFormed)
	if err != nil {
		return f, err
	}
	f.addrs, f.startEvents = []string{v.primary().Addr}, v.events()
	for _, r := range v {
		if r.Addr != f.addrs[0] {
			f.addrs = append(f.addrs, r.Addr)
		}
	}
	f.client, err = f.startClient("client")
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
func (f *fleet) startServer(i int) (*child, error) {
	name := nameOf(i)
	args := []string{"server", f.system.name, "-name", name, "-folder", f.dir}
	if f.cfg.Program == "" { // older revisions lack -peers, which only restarts need
		args = append(args, "-peers", f.peers[i])
	}
	if f.cfg.Tight {
		args = append(args, "-tight")
	}
	args = appendFlag(args, "-filled", f.cfg.Filled)
	args = appendFlag(args, "-bulk", f.cfg.Bulk)
	args = appendFlag(args, "-turn", f.cfg.Turn)
	return startChild(f.cfg.Program, f.system.name+" "+name, append(args, f.common...)...)
}

// startClient starts a client process. The servers must be running.
func (f *fleet) startClient(name string) (*child, error) {
	args := []string{"client", f.system.name, "-servers", strings.Join(f.addrs, ","), "-request",
		fmt.Sprint(f.cfg.Request)}
	args = appendFlag(args, "-deadline", f.cfg.Deadline)
	args = appendFlag(args, "-sessions", f.cfg.Sessions)
	args = appendFlag(args, "-think", f.cfg.Think)
	args = appendFlag(args, "-attempt", f.cfg.Attempt)
	if f.cfg.Streams && !f.system.unary {
		args = append(args, "-streams")
	}
	return startChild(f.cfg.Program, f.system.name+" "+name, append(args, f.common...)...)
}

// startFleets starts the named systems concurrently. The caller must call stopFleets even if it
// returns an error.
func startFleets(ctx context.Context, names []string, cfg config, etcd string) ([]*fleet, error) {
	fleets := make([]*fleet, len(names))
	errs := make([]error, len(names))
	var starting sync.WaitGroup
	for i, name := range names {
		s, _ := findSystem(name)
		starting.Go(func() { fleets[i], errs[i] = startFleet(ctx, s, cfg, etcd) })
	}
	starting.Wait()
	return fleets, errors.Join(errs...)
}

func stopFleets(fleets []*fleet) {
	var stopping sync.WaitGroup
	for _, f := range fleets {
		stopping.Go(f.stop)
	}
	stopping.Wait()
}

// join sends the member list to each Raft server.
func (f *fleet) join(ctx context.Context) error {
	v, err := f.await(ctx, func(view) error { return nil })
	if err != nil {
		return err
	}
	all := make([]peer, len(v))
	for i, r := range v {
		all[i] = peer{ID: uint64(i + 1), Name: nameOf(i), Addr: r.PeerAddr}
	}
	return f.eachServer(ctx, command{Do: doJoin, Peers: all}, startTimeout, func(int, event) {})
}

const anyPort = "127.0.0.1:0"

// nameOf returns the name of server i.
func nameOf(i int) string { return string(rune('a' + i)) }

// stop stops all processes concurrently and removes their files.
func (f *fleet) stop() {
	var stopping sync.WaitGroup
	for _, p := range f.processes() {
		stopping.Go(func() { p.Shutdown(stopGrace) })
	}
	stopping.Wait()
	if f.dir != "" {
		os.RemoveAll(f.dir)
	}
}

func (f *fleet) processes() []*child {
	all := append([]*child(nil), f.servers...)
	if f.client != nil {
		all = append(all, f.client)
	}
	return all
}

// view holds a report from each server, polled concurrently.
type view []serverReport

func (f *fleet) view(ctx context.Context) (view, error) {
	v := make(view, len(f.servers))
	err := f.eachServer(ctx, command{Do: doStatus}, requestTimeout, func(i int, e event) {
		if e.Server != nil {
			v[i] = *e.Server
		}
	})
	return v, err
}

// leader returns the index of the primary or Raft leader with the highest epoch, or -1 if there is
// none.
func (v view) leader() int {
	leader := -1
	for i, r := range v {
		if r.Status.IsLeader && (leader < 0 || r.Status.Epoch > v[leader].Status.Epoch) {
			leader = i
		}
	}
	return leader
}

func (v view) primary() serverReport { return v[v.leader()] }

// checkFormed returns nil if there is a leader and it counts all servers as members.
func (v view) checkFormed() error {
	leader := v.leader()
	if leader < 0 {
		return errors.New("no leader")
	}
	if n := v[leader].Status.Members; n != len(v) {
		return fmt.Errorf("only %d of %d servers are members", n, len(v))
	}
	return nil
}

// events returns a counter that changes whenever a server logs an event or changes its epoch.
func (v view) events() (n uint64) {
	for _, r := range v {
		n += r.Status.Events + r.Status.Epoch
	}
	return n
}

// checkExecuted returns nil if every server has executed exactly the given number of calls. Passive
// backups must instead have the same log position as the primary.
func (v view) checkExecuted(calls uint64, passive bool) error {
	leader := v.leader()
	for i, r := range v {
		if passive && leader >= 0 && i != leader {
			if has := v[leader].Status.Ordered; r.Status.Ordered != has {
				return fmt.Errorf("server %c is at order number %d, the primary at %d", 'a'+i, r.Status.Ordered, has)
			}
			continue
		}
		if r.State.Adds != calls {
			return fmt.Errorf("server %c has executed %d calls, the callers made %d", 'a'+i, r.State.Adds, calls)
		}
	}
	return nil
}

// await polls the servers until accept returns nil. If ctx is done first, the error includes its
// cause and accept's last error.
func (f *fleet) await(ctx context.Context, accept func(view) error) (view, error) {
	var lastErr error
	for {
		v, err := f.view(ctx)
		if err == nil {
			if err = accept(v); err == nil {
				return v, nil
			}
		}
		if ctx.Err() == nil || lastErr == nil { // keep the real error if this poll was merely canceled
			lastErr = err
		}
		select {
		case <-ctx.Done():
			return v, fmt.Errorf("%s: %w: %w", f.system.name, context.Cause(ctx), lastErr)
		case <-time.After(pollInterval):
		}
		for _, p := range f.servers {
			select {
			case <-p.Done:
				return v, p.ExitError()
			default:
			}
		}
	}
}

// burst generates load for d, then waits until every server has executed it, so that the backups'
// work is included in the cost. It tolerates duplicates if the client of a Raft system retries.
func (f *fleet) burst(ctx context.Context, callers int, d time.Duration) (loadReport, view, error) {
	e, err := f.client.request(ctx, command{Do: doLoad, Callers: callers, For: d}, d+loadTimeout)
	if err != nil {
		return loadReport{}, nil, err
	}
	if e.Load == nil || e.Load.Calls == 0 {
		return loadReport{}, nil, fmt.Errorf("%s: the callers made no call", f.client.Name)
	}
	if !f.system.workload.readOnly {
		f.expect.Adds += uint64(e.Load.Calls)
		f.expect.Sum += e.Load.Sum
	}
	ctx, cancel := context.WithTimeoutCause(ctx, settleTimeout, errors.New("servers did not catch up"))
	defer cancel()
	if f.system.raft && f.cfg.Attempt > 0 {
		v, err := f.await(ctx, func(v view) error {
			return errors.Join(v.checkFormed(), v.checkConverged(f.expect.Adds))
		})
		if err == nil {
			f.expect.Adds = v[0].State.Adds
			f.expect.Sum = v[0].State.Sum
		}
		return *e.Load, v, err
	}
	v, err := f.await(ctx, func(v view) error {
		return errors.Join(v.checkFormed(), v.checkExecuted(f.expect.Adds, f.system.passive))
	})
	return *e.Load, v, err
}

// check compares the servers' states with each other and with the client's totals.
func (f *fleet) check(ctx context.Context) error {
	v, err := f.view(ctx)
	if err != nil {
		return err
	}
	expect := f.expect
	expect.History = v.primary().State.History
	for i, r := range v {
		if r.State != expect && (!f.system.passive || i == v.leader()) {
			err = errors.Join(err,
				fmt.Errorf("%s: server %c has state %+v, want %+v", f.system.name, 'a'+i, r.State,
					expect))
		}
	}
	return err
}

// window holds the measurements of one burst of calls.
type window struct {
	System  string    `json:"system"`
	Callers int       `json:"callers"`
	At      time.Time `json:"at"`
	loadReport
	Client  usage `json:"client"`
	Primary usage `json:"primary"`
	Backups usage `json:"backups"` // sum over all backups
	// Network traffic. ToPrimary and ToBackups are measured at the client.
	ToPrimary      traffic `json:"to_primary"`
	ToBackups      traffic `json:"to_backups"`
	BetweenServers traffic `json:"between_servers"`
	// Harness is the usage of this process, including the embedded etcd that all systems share.
	Harness usage         `json:"rest"`
	Took    time.Duration `json:"took"` // includes waiting for the backups to catch up
}

// errDisturbed invalidates a window in which an event such as an eviction or failover occurred.
var errDisturbed = errors.New("group changed during the measurement")

func disturbed(before, after view) bool {
	return before.events() != after.events() || before.leader() != after.leader()
}

// window warms up, then measures a burst of duration d.
func (f *fleet) window(ctx context.Context, callers int, warmUp, d time.Duration) (window, error) {
	_, v, err := f.burst(ctx, callers, warmUp)
	if err != nil {
		return window{}, err
	}
	started := time.Now()
	before, err := f.usage(ctx)
	if err != nil {
		return window{}, err
	}
	r, after, err := f.burst(ctx, callers, d)
	if err != nil {
		return window{}, err
	}
	now, err := f.usage(ctx)
	if err != nil {
		return window{}, err
	}
	w := window{System: f.system.name, Callers: callers, At: started, loadReport: r, Took: time.Since(started)}
	leader := after.leader()
	for i := range f.servers {
		u := now.servers[i].since(before.servers[i])
		if i == leader {
			w.Primary = u
		} else {
			w.Backups = w.Backups.plus(u)
		}
		w.BetweenServers = w.BetweenServers.plus(u.Flows.Peers)
	}
	w.Client, w.Harness = now.client.since(before.client), now.harness.since(before.harness)
	for addr, t := range w.Client.Flows.Dialled {
		if addr == after[leader].Addr {
			w.ToPrimary = w.ToPrimary.plus(t)
		} else {
			w.ToBackups = w.ToBackups.plus(t)
		}
	}
	if disturbed(v, after) {
		return w, errDisturbed
	}
	return w, nil
}

// reading holds the cumulative usage of all processes, sampled between bursts.
type reading struct {
	servers         []usage
	client, harness usage
}

func (f *fleet) usage(ctx context.Context) (reading, error) {
	r := reading{servers: make([]usage, len(f.servers))}
	into := []*usage{}
	for i := range f.servers {
		into = append(into, &r.servers[i])
	}
	into = append(into, &r.client)
	err := f.each(ctx, command{Do: doUsage}, func(i int, e event) {
		if e.Usage != nil {
			*into[i] = *e.Usage
		}
	})
	if err != nil {
		return r, err
	}
	r.harness, err = readUsage(nil)
	return r, err
}

// each sends a command to all processes concurrently and passes each reply to the callback. The
// client has the last index.
func (f *fleet) each(ctx context.Context, c command, then func(i int, e event)) error {
	return requestAll(ctx, f.processes(), c, requestTimeout, then)
}

func (f *fleet) eachServer(ctx context.Context, c command, timeout time.Duration, then func(i int, e event)) error {
	return requestAll(ctx, f.servers, c, timeout, then)
}

func requestAll(ctx context.Context, all []*child, c command, timeout time.Duration, then func(i int, e event)) error {
	errs := make([]error, len(all))
	var wg sync.WaitGroup
	for i, p := range all {
		wg.Go(func() {
			e, err := p.request(ctx, c, timeout)
			errs[i] = err
			if err == nil {
				then(i, e)
			}
		})
	}
	wg.Wait()
	return errors.Join(errs...)
}

// profile profiles every process during one burst and writes the files to dir.
func (f *fleet) profile(ctx context.Context, dir string, callers int, warmUp, d time.Duration) error {
	_, v, err := f.burst(ctx, callers, warmUp)
	if err != nil {
		return err
	}
	parts := []string{}
	backups := 0
	for i := range f.servers {
		if i == v.leader() {
			parts = append(parts, "primary")
			continue
		}
		backups++
		parts = append(parts, fmt.Sprintf("backup%d", backups))
	}
	parts = append(parts, "client")
	for i, p := range f.processes() {
		path := filepath.Join(dir, profileInfo{System: f.system.name, Callers: callers}.base()+"-"+parts[i])
		if _, err := p.request(ctx, command{Do: doStartProfile, Path: path}, requestTimeout); err != nil {
			return err
		}
	}
	r, after, err := f.burst(ctx, callers, d)
	if err != nil {
		return err
	}
	if err := f.each(ctx, command{Do: doStopProfile}, func(int, event) {}); err != nil {
		return err
	}
	if disturbed(v, after) {
		return errDisturbed
	}
	return writeProfileInfo(dir, profileInfo{System: f.system.name, Callers: callers, Calls: r.Calls, Processes: parts})
}
