// Package demo runs an example under load while injecting failures, for the greeter's demo and for
// the suites in test/system/examples. It starts an embedded etcd,
// replica processes and a client process, and repeatedly kills the primary. The example provides a
// service, a load generator and a function that verifies the final state:
//
//	r := &demo.Runner{Config: cfg, Group: "greeter", Verify: demo.Verifier(verify)}
//	os.Exit(r.Main(os.Stdout, os.Stderr))
//
// The example's binary must also implement the subcommands replica (with Replica.Run) and client
// (with Recorder.Serve), which the Runner starts as child processes.
package demo

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"maps"
	"math/rand/v2"
	"os"
	"os/signal"
	"slices"
	"strings"
	"sync"
	"syscall"
	"time"

	"github.com/understudy-rpc/understudy"
	"github.com/understudy-rpc/understudy/internal/mover"
	"github.com/understudy-rpc/understudy/internal/testutil/process"
)

// Runner runs one demo.
type Runner struct {
	Config
	Group string // name of the replica group
	// MovedKeys, if set, runs the service on two shards, whose replicas get the flag --shard. The
	// demo then moves these keys and upgrades the service, for longer than Duration if necessary.
	MovedKeys []string
	// Outage, if positive, makes each group's second kill also hit a backup. Both stay down for
	// this long, during which a group of three refuses writes with Unavailable. The load must retry
	// them.
	Outage     time.Duration
	Workload   string   // description for the heading, such as "16 callers"
	ClientArgs []string // extra arguments for the client process
	// ReplicaArgs, if not nil, returns extra arguments for replica i of the first group.
	ReplicaArgs func(i int) []string
	HasJournal  bool // whether replicas accept --journal, and --async if Async is set
	// Verify checks the client's observations against the final states of all replicas, keyed by
	// name. reference names the replica of the first group to use as the baseline, or is empty if
	// none responded. Use Verifier to build it.
	Verify func(observed json.RawMessage, states map[string]json.RawMessage, reference string) (Verdict, error)

	interrupt context.Context // done when the run should stop early but gracefully

	cluster cluster
	client  *child
	began   time.Time // when the load started
	last    stats     // latest client counts; written by showProgress, later read by report

	mu          sync.Mutex // guards the fields below
	out         io.Writer
	kills       []kill
	failovers   []failover
	notUpgraded int // number of replicas still on version 1
}

const (
	startTimeout   = 30 * time.Second
	stopTimeout    = 15 * time.Second // for calls in flight to finish
	settleTimeout  = 20 * time.Second
	overrunTimeout = 2 * time.Minute // allowed for the whole run beyond Config.Duration
	restartDelay   = time.Second     // between a replica's exit and its restart
)

// Verifier adapts a typed function for use as Runner.Verify. The type parameters are the
// JSON-decoded results of Load.Stop and Replica.State.
func Verifier[Observed, State any](
	verify func(observed Observed, states map[string]State, reference string) Verdict,
) func(json.RawMessage, map[string]json.RawMessage, string) (Verdict, error) {
	return func(observed json.RawMessage, dumps map[string]json.RawMessage, reference string) (Verdict, error) {
		var decoded Observed
		err := json.Unmarshal(observed, &decoded)
		states := map[string]State{}
		for name, dump := range dumps {
			var s State
			err = errors.Join(err, json.Unmarshal(dump, &s))
			states[name] = s
		}
		if err != nil {
			return Verdict{}, err
		}
		return verify(decoded, states, reference), nil
	}
}

// Main calls Run and returns the exit code. The first Ctrl-C stops the run gracefully, and the
// second aborts it.
func (r *Runner) Main(out, errOut io.Writer) int {
	ctx, cancel := context.WithCancelCause(context.Background())
	defer cancel(nil)
	interrupt, endEarly := context.WithCancel(ctx)
	signals := make(chan os.Signal, 1)
	signal.Notify(signals, os.Interrupt, syscall.SIGTERM)
	defer func() {
		signal.Stop(signals)
		close(signals)
	}()
	go func() {
		<-signals
		first := time.Now()
		endEarly()
		for range signals {
			if time.Since(first) > 300*time.Millisecond { // timeout(1) sends its signal to the process and to its group
				cancel(errors.New("interrupted"))
			}
		}
	}()
	ok, err := r.Run(ctx, interrupt, out)
	if err != nil {
		fmt.Fprintln(errOut, err)
	}
	if !ok || err != nil {
		return 1
	}
	return 0
}

// logf prints an event, indented to set it apart from the progress lines.
func (r *Runner) logf(format string, args ...any) { r.printLine("     "+format, args...) }

func (r *Runner) printLine(format string, args ...any) {
	r.mu.Lock()
	defer r.mu.Unlock()
	fmt.Fprintf(r.out, format+"\n", args...)
}

// Run runs the demo until the duration elapses or interrupt is done. It reports whether
// verification completed and found no failed, lost or duplicated call. It returns an error if the
// demo could not start.
func (r *Runner) Run(ctx, interrupt context.Context, out io.Writer) (ok bool, err error) {
	r.interrupt = interrupt
	r.out = out
	if r.Scenario == powerCut {
		if !r.HasJournal {
			return false, errors.New("this example does not support --scenario power-cut: it has no journal")
		}
		r.Level = understudy.Stable
	}
	ctx, cancel := context.WithTimeoutCause(ctx, r.Duration+overrunTimeout, errors.New("demo timed out"))
	defer cancel()
	r.printLine("%d replicas at level %v, %s for %v, %s",
		r.Replicas, r.Level, r.Workload, r.Duration, r.describeScenario())

	defer r.cluster.stop()
	if err := r.start(ctx); err != nil {
		return false, err
	}
	problem := r.runLoad(ctx)
	return r.report(ctx, problem), nil
}

// start starts all processes and waits until the replicas are in-sync.
func (r *Runner) start(ctx context.Context) error {
	name := r.Group
	if r.Etcd != "" { // avoid colliding with existing groups
		name = fmt.Sprintf("%s-%08x", name, rand.Uint32())
	}
	if err := r.cluster.start(ctx, r, name); err != nil {
		return err
	}
	logs, err := r.cluster.log("client")
	if err != nil {
		return err
	}
	spec := process.Spec{Name: "client", Args: r.cluster.args("client", name, r.ClientArgs...), Copy: logs}
	if r.client, err = process.StartChild[command](spec, r.handleEvent); err != nil {
		return err
	}
	r.cluster.cleanups = append(r.cluster.cleanups, func() { r.client.Shutdown(time.Second) })
	if err := r.cluster.await(ctx, r.interrupt); err != nil || !r.isSharded() {
		return err
	}
	return r.cluster.withMover(func(m *mover.Mover) error { return m.Init(ctx) })
}

// handleEvent prints and records failover notifications from the replicas.
func (r *Runner) handleEvent(e event) {
	if e.Failover == nil {
		return
	}
	r.logf("%s", failoverLine(*e.Failover))
	r.mu.Lock()
	defer r.mu.Unlock()
	r.failovers = append(r.failovers, *e.Failover)
}

// runLoad runs the load and the failure scenario until the duration elapses or the run is
// interrupted. A scenario with a fixed number of steps completes them, even if that takes longer.
func (r *Runner) runLoad(ctx context.Context) error {
	limit := r.Duration
	sharded := r.isSharded() && !r.NoKill
	hasSteps := r.Scenario == handover || r.Scenario == powerCut
	repeats := hasSteps && !r.NoKill && !sharded
	if sharded || repeats {
		limit += overrunTimeout / 2
	}
	ctx, cancel := context.WithTimeout(ctx, limit)
	defer cancel()
	r.began = time.Now()
	r.last.At = r.began
	if _, err := r.client.Call(ctx, command{Do: doStart}); err != nil {
		return err
	}
	var working sync.WaitGroup
	defer working.Wait()
	defer cancel()
	working.Go(func() { r.showProgress(ctx) })
	if r.Scenario == upgrade && !r.NoKill || sharded {
		r.notUpgraded = r.Replicas * len(r.cluster.groups)
	}
	elapsed := ctx.Done()
	ended := make(chan error, 1)
	if sharded {
		elapsed = nil
		working.Go(func() { ended <- r.runShards(ctx) })
	}
	var repeating sync.WaitGroup
	for _, g := range r.cluster.groups {
		switch {
		case r.NoKill, sharded:
		case r.Scenario == handover:
			repeating.Go(func() { r.handOver(ctx, g) })
		case r.Scenario == upgrade:
			working.Go(func() { r.rollingUpgrade(ctx, g, minCompared) })
		case r.Scenario == powerCut:
			repeating.Go(func() { r.cutPower(ctx, g) })
		default:
			working.Go(func() { r.killPrimaries(ctx, g, r.KillEvery) })
		}
	}
	if repeats {
		working.Go(func() {
			repeating.Wait()
			ended <- nil
		})
	}
	select {
	case <-elapsed:
	case err := <-ended:
		return err
	case <-r.interrupt.Done():
		r.logf("stopping; press Ctrl-C again to abort")
	case <-r.client.Done:
		return r.client.ExitError()
	}
	return nil
}

// showProgress prints a progress line every second until ctx is done.
func (r *Runner) showProgress(ctx context.Context) {
	tick := time.NewTicker(time.Second)
	defer tick.Stop()
	for {
		select {
		case <-ctx.Done():
			return
		case <-tick.C:
		}
		views := make([]string, len(r.cluster.groups))
		var wg sync.WaitGroup
		for i, g := range r.cluster.groups {
			wg.Go(func() { views[i] = g.view(ctx).String() })
		}
		e, err := r.callClient(ctx, queryTimeout, command{Do: doStats})
		wg.Wait()
		switch {
		case ctx.Err() != nil:
			return
		case err != nil:
			r.logf("%v", err)
		case e.Stats != nil:
			r.printLine("%s   %s", statsLine(r.began, r.last, *e.Stats), strings.Join(views, "   "))
			r.last = *e.Stats
		}
	}
}

// killPrimaries kills the group's primary once per period. It skips a period if the replicas are
// not all in-sync by its end, because the kill could then destroy the only copy of the state.
func (r *Runner) killPrimaries(ctx context.Context, g group, period time.Duration) {
	// Stop early enough for the last killed replica to restart during the run.
	last := r.began.Add(r.Duration - restartDelay)
	kills := 0
	for due := time.Now().Add(period); !due.After(last); due = due.Add(period) {
		select {
		case <-ctx.Done():
			return
		case <-time.After(time.Until(due)):
		}
		waiting, cancel := context.WithDeadline(ctx, due.Add(period))
		v, err := g.await(waiting, view.checkInSync)
		cancel()
		if ctx.Err() != nil || err == nil && time.Now().After(last) {
			return
		}
		if err != nil {
			r.logf("skipped a kill: %v", err)
			continue
		}
		kills++
		if kills == 2 && r.Outage > 0 {
			r.killTwo(g, v)
			due = due.Add(r.Outage)
			continue
		}
		r.kill(g, v)
	}
}

// killTwo kills the primary of v and one backup, which both restart after r.Outage.
func (r *Runner) killTwo(g group, v view) {
	primary, _ := v.primary()
	i := slices.IndexFunc(g, func(m *member) bool { return m.name == primary.name })
	backup := g[(i+1)%len(g)]
	until := time.Now().Add(r.Outage)
	g[i].keepDown(until)
	backup.keepDown(until)
	r.logf("outage: %s and %s are down for %v", primary.name, backup.name, r.Outage)
	backup.kill()
	r.kill(g, v)
}

// kill kills the primary of v.
func (r *Runner) kill(g group, v view) {
	primary, _ := v.primary()
	for _, m := range g {
		if m.name != primary.name {
			continue
		}
		if at, ok := m.kill(); ok {
			r.mu.Lock()
			r.kills = append(r.kills, kill{m.name, at})
			r.mu.Unlock()
			r.logf("kill -9 %s", m.name)
		}
	}
}

// report stops the load, verifies the replicas' states, and prints the failover table and the
// result line. If some data is unavailable, it prints the rest and returns false.
func (r *Runner) report(ctx context.Context, problems ...error) (ok bool) {
	t := Tally{Calls: r.last.Calls, Failed: r.last.Failed}
	var found Verdict
	if e, err := r.callClient(ctx, stopTimeout, command{Do: doStop}); err != nil || e.Tally == nil {
		problems = append(problems, fmt.Errorf("collect client results: %w", err))
	} else {
		t = *e.Tally
		var errs []error
		found, errs = r.compare(ctx, t.Observed)
		problems = append(problems, errs...)
	}

	r.mu.Lock()
	var table []row
	for _, g := range r.cluster.groups {
		table = append(table, g.rows(r.kills, r.failovers)...)
	}
	slices.SortStableFunc(table, func(a, b row) int { return a.at.Compare(b.at) })
	if r.notUpgraded > 0 {
		problems = append(problems, fmt.Errorf("%d replicas were not upgraded", r.notUpgraded))
	}
	r.mu.Unlock()
	if len(table) > 0 {
		problems = append(problems, r.fillGaps(ctx, table))
	}
	if ctx.Err() != nil {
		problems = []error{context.Cause(ctx)} // the other errors result from the cancellation
	}
	problem := errors.Join(problems...)

	r.mu.Lock()
	defer r.mu.Unlock()
	o := newOutcome(t, found, table)
	if r.Scenario == powerCut && r.Async {
		o = o.allowReportedLoss(t)
	}
	fmt.Fprintln(r.out)
	t.Print(r.out)
	found.Print(r.out)
	if problem != nil {
		fmt.Fprintln(r.out, problem)
	}
	former := "killed"
	if r.Scenario == handover || r.Scenario == upgrade || r.isSharded() {
		former = "from"
	}
	printTable(r.out, r.began, former, table)
	fmt.Fprintln(r.out, o)
	return o.ok() && problem == nil
}

// compare waits for the replicas to converge and passes their states to Verify.
func (r *Runner) compare(ctx context.Context, observed json.RawMessage) (Verdict, []error) {
	settling, cancel := context.WithTimeout(ctx, settleTimeout)
	defer cancel()
	states := map[string]json.RawMessage{}
	first := ""
	var errs []error
	for i, g := range r.cluster.groups {
		v, err := g.await(settling, view.checkConverged)
		if err != nil {
			errs = append(errs, fmt.Errorf("replicas did not converge: %w", err))
		}
		dumps, failed := g.dumps(ctx)
		errs = append(errs, failed...)
		maps.Copy(states, dumps)
		if i == 0 {
			first = reference(v, dumps)
		}
	}
	found, err := r.Verify(observed, states, first)
	if err != nil {
		errs = append(errs, fmt.Errorf("decode client results and replica states: %w", err))
	}
	return found, errs
}

// callClient sends a command to the client process and waits for the reply.
func (r *Runner) callClient(ctx context.Context, timeout time.Duration, c command) (event, error) {
	ctx, cancel := context.WithTimeout(ctx, timeout)
	defer cancel()
	return r.client.Call(ctx, c)
}

// fillGaps fetches the slowest call for each row from the client.
func (r *Runner) fillGaps(ctx context.Context, table []row) error {
	var faults []time.Time
	for _, entry := range table {
		faults = append(faults, entry.at)
	}
	e, err := r.callClient(ctx, 5*time.Second, command{Do: doGaps, FaultTimes: faults})
	if err != nil {
		return err
	}
	if len(e.Gaps) != len(faults) {
		return fmt.Errorf("client returned %d latencies for %d failovers", len(e.Gaps), len(faults))
	}
	for i := range table {
		table[i].longest = e.Gaps[i]
	}
	return nil
}

// reference picks the replica that the others are compared with: the primary if its state is
// available, and otherwise the first replica whose state is.
func reference(v view, states map[string]json.RawMessage) string {
	primary, _ := v.primary()
	if _, ok := states[primary.name]; ok {
		return primary.name
	}
	for _, r := range v {
		if _, ok := states[r.name]; ok {
			return r.name
		}
	}
	return ""
}
