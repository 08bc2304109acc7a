// Package demo plays examples: three replicas and a client as processes of their own, on an
// embedded etcd, and somebody who kills the primary again and again. An example brings a service,
// callers, and a judge:
//
//	play := &stage.Play{Config: cfg, Group: "greeter", Cast: "16 callers", Judge: stage.Judging(judge)}
//	os.Exit(play.Main(os.Stdout, os.Stderr))
//
// and two subcommands, which the play starts: replica, by Replica.Run, and client, by Calls.Serve.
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
	"github.com/understudy-rpc/understudy/internal/testutil/process"
)

// A Play is one run of the whole: an etcd, the replicas, a client, and somebody who kills.
type Play struct {
	Config
	Group string // its name
	// Behind is a second group, which handlers of the first one call; empty: there is none. It is
	// the subcommand of its replicas, too, which take the same flags. BehindName has its name.
	Behind string
	Cast   string   // who calls, in words: "16 callers"
	Client []string // further arguments of the client's process
	// Replica returns further arguments of the i-th replica's process, of the first group; nil:
	// there are none.
	Replica func(i int) []string
	Disks   bool // replicas take --journal, for power cuts, and --async, if the play does
	// Judge compares what the callers know with the state of each replica, of both groups, by its
	// name. Where these differ, that of reference counts, which is of the first group; it may be
	// missing. Judging makes one.
	Judge func(known json.RawMessage, states map[string]json.RawMessage, reference string) (Verdict, error)

	early context.Context // ends at Ctrl-C: then the run ends early, but in order

	scenery scenery
	client  *child
	began   time.Time // when the callers began
	last    stats     // the client's newest; show's, then judge's

	mu        sync.Mutex // guards what follows
	out       io.Writer
	kills     []kill
	failovers []failover
	old       int // replicas that are to be upgraded yet
}

// How long the parts of a run may take.
const (
	startTimeout  = 30 * time.Second
	stopTimeout   = 15 * time.Second // the callers' last calls
	settleTimeout = 20 * time.Second
	allTimeout    = 2 * time.Minute // on top of the duration
	restartAfter  = time.Second     // a replica that was killed
)

// Judging makes a Play's Judge of a function that takes what Load.Stop and Replica.State return.
func Judging[Known, State any](
	judge func(known Known, states map[string]State, reference string) Verdict,
) func(json.RawMessage, map[string]json.RawMessage, string) (Verdict, error) {
	return func(known json.RawMessage, dumps map[string]json.RawMessage, reference string) (Verdict, error) {
		var k Known
		err := json.Unmarshal(known, &k)
		states := map[string]State{}
		for name, dump := range dumps {
			var s State
			err = errors.Join(err, json.Unmarshal(dump, &s))
			states[name] = s
		}
		if err != nil {
			return Verdict{}, err
		}
		return judge(k, states, reference), nil
	}
}

// Main is Run for a person at a terminal. The first Ctrl-C ends the play in order, the second at
// once. It returns the exit code.
func (p *Play) Main(out, errOut io.Writer) int {
	ctx, cancel := context.WithCancelCause(context.Background())
	defer cancel(nil)
	early, endEarly := context.WithCancel(ctx)
	signals := make(chan os.Signal, 1)
	signal.Notify(signals, os.Interrupt, syscall.SIGTERM)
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
	ok, err := p.Run(ctx, early, out)
	if err != nil {
		fmt.Fprintln(errOut, err)
	}
	if !ok || err != nil {
		return 1
	}
	return 0
}

// say writes one line among those of the seconds.
func (p *Play) say(format string, args ...any) { p.line("     "+format, args...) }

// line writes one line.
func (p *Play) line(format string, args ...any) {
	p.mu.Lock()
	defer p.mu.Unlock()
	fmt.Fprintf(p.out, format+"\n", args...)
}

// Run plays until early ends, or the duration is over, and says whether nothing failed, was lost or
// duplicated. An error says that the callers never began.
func (p *Play) Run(ctx, early context.Context, out io.Writer) (ok bool, err error) {
	p.early, p.out = early, out
	if p.Scenario == powerCut {
		if !p.Disks {
			return false, errors.New("the replicas of this example have no disks, and would lose their state")
		}
		p.Level = understudy.Stable
	}
	ctx, cancel := context.WithTimeoutCause(ctx, p.Duration+allTimeout, errors.New("the run takes far too long"))
	defer cancel()
	p.line("%d replicas at level %v, %s for %v, %s", p.Replicas, p.Level, p.Cast, p.Duration, p.plot())

	defer p.scenery.strike()
	if err := p.start(ctx); err != nil {
		return false, err
	}
	problem := p.load(ctx)
	return p.judge(ctx, problem), nil
}

// start starts all processes, and returns when the replicas have come together.
func (p *Play) start(ctx context.Context) error {
	name := p.Group
	if p.Etcd != "" { // which may have others of that name
		name = fmt.Sprintf("%s-%08x", name, rand.Uint32())
	}
	if err := p.scenery.build(ctx, p, name); err != nil {
		return err
	}
	logs, err := p.scenery.log("client")
	if err != nil {
		return err
	}
	spec := process.Spec{Name: "client", Args: p.scenery.args("client", name, p.Client...), Copy: logs}
	if p.client, err = process.StartChild[command](spec, p.unasked); err != nil {
		return err
	}
	p.scenery.ends = append(p.scenery.ends, func() { p.client.Shutdown(time.Second) })
	return p.scenery.await(ctx, p.early)
}

// Serve keeps the replicas running until Ctrl-C, for persons who call, and kill. It shows who leads
// the first group. ready is told the etcd's host:port when they have come together. It returns the
// exit code.
func (p *Play) Serve(out, errOut io.Writer, ready func(etcd string)) int {
	ctx, restore := signal.NotifyContext(context.Background(), os.Interrupt, syscall.SIGTERM)
	defer restore()
	p.out = out
	defer p.scenery.strike()
	err := p.scenery.build(ctx, p, p.Group)
	if err == nil {
		err = p.scenery.await(ctx, ctx)
	}
	if err != nil {
		fmt.Fprintln(errOut, err)
		return 1
	}
	ready(p.scenery.etcd)
	tick := time.NewTicker(100 * time.Millisecond)
	defer tick.Stop()
	for last := ""; ; {
		v := p.scenery.groups[0].view(ctx)
		if leader, ok := v.leader(); ok && v.String() != last {
			last = v.String()
			p.line("%s   to kill it: kill -9 %d", last, leader.status.Process)
		}
		select {
		case <-tick.C:
		case <-ctx.Done():
			return 0
		}
	}
}

// unasked takes what the children say unasked.
func (p *Play) unasked(e event) {
	if e.Failover == nil {
		return
	}
	p.say("%s", failoverLine(*e.Failover))
	p.mu.Lock()
	defer p.mu.Unlock()
	p.failovers = append(p.failovers, *e.Failover)
}

// load lets the callers call, for the duration or until Ctrl-C, while a line a second is shown and
// the primary killed.
func (p *Play) load(ctx context.Context) error {
	ctx, cancel := context.WithTimeout(ctx, p.Duration)
	defer cancel()
	p.began = time.Now()
	p.last.At = p.began
	if _, err := p.client.Call(ctx, command{Do: doStart}); err != nil {
		return err
	}
	var working sync.WaitGroup
	defer working.Wait()
	defer cancel()
	working.Go(func() { p.show(ctx) })
	if p.Scenario == upgrade && !p.NoKill {
		p.old = p.Replicas * len(p.scenery.groups)
	}
	for i, g := range p.scenery.groups {
		switch {
		case p.NoKill:
		case p.Scenario == handover:
			working.Go(func() { p.handOver(ctx, g) })
		case p.Scenario == upgrade:
			working.Go(func() { p.upgrades(ctx, g) })
		case p.Scenario == powerCut:
			working.Go(func() { p.cutPower(ctx, g) })
		default:
			working.Go(func() { p.killPrimaries(ctx, g, p.pause(i)) })
		}
	}
	select {
	case <-ctx.Done():
	case <-p.early.Done():
		p.say("interrupted: once more leaves at once")
	case <-p.client.Done:
		return p.client.ExitError()
	}
	return nil
}

// show writes a line a second until ctx ends.
func (p *Play) show(ctx context.Context) {
	tick := time.NewTicker(time.Second)
	defer tick.Stop()
	for {
		select {
		case <-ctx.Done():
			return
		case <-tick.C:
		}
		views := make([]string, len(p.scenery.groups))
		var asking sync.WaitGroup
		for i, g := range p.scenery.groups {
			asking.Go(func() { views[i] = g.view(ctx).String() })
		}
		e, err := p.ask(ctx, askTimeout, command{Do: doStats})
		asking.Wait()
		switch {
		case ctx.Err() != nil:
			return
		case err != nil:
			p.say("%v", err)
		case e.Stats != nil:
			p.line("%s   %s", statsLine(p.began, p.last, *e.Stats), strings.Join(views, "   "))
			p.last = *e.Stats
		}
	}
}

// killPrimaries kills a group's primary each period, if the group is whole again by the end of that
// period: with somebody missing, another death could be the group's, which would show nothing.
func (p *Play) killPrimaries(ctx context.Context, g group, period time.Duration) {
	// Nobody is killed who wouldn't be started again: what follows would not be seen.
	last := p.began.Add(p.Duration - restartAfter)
	for due := p.began.Add(period); !due.After(last); due = due.Add(period) {
		select {
		case <-ctx.Done():
			return
		case <-time.After(time.Until(due)):
		}
		waiting, cancel := context.WithDeadline(ctx, due.Add(period))
		v, err := g.await(waiting, view.whole)
		cancel()
		if ctx.Err() != nil || err == nil && time.Now().After(last) {
			return
		}
		if err != nil {
			p.say("skipped a kill: %v", err)
			continue
		}
		p.kill(g, v)
	}
}

// kill kills who leads.
func (p *Play) kill(g group, v view) {
	leader, _ := v.leader()
	for _, m := range g {
		if m.name != leader.name {
			continue
		}
		if at, ok := m.kill(); ok {
			p.mu.Lock()
			p.kills = append(p.kills, kill{m.name, at})
			p.mu.Unlock()
			p.say("kill -9 %s", m.name)
		}
	}
}

// judge lets the last calls end, compares what the callers know with the state of every replica,
// and writes the table and the last line. When something of it can't be had, it goes on with what
// there is, but doesn't call it ok.
func (p *Play) judge(ctx context.Context, problems ...error) (ok bool) {
	t := Tally{Calls: p.last.Calls, Failed: p.last.Failed}
	var found Verdict
	if e, err := p.ask(ctx, stopTimeout, command{Do: doStop}); err != nil || e.Tally == nil {
		problems = append(problems, fmt.Errorf("what the callers know is unknown: %w", err))
	} else {
		t = *e.Tally
		var errs []error
		found, errs = p.compare(ctx, t.Known)
		problems = append(problems, errs...)
	}

	p.mu.Lock()
	var table []row
	for _, g := range p.scenery.groups {
		table = append(table, g.rows(p.kills, p.failovers)...)
	}
	slices.SortStableFunc(table, func(a, b row) int { return a.at.Compare(b.at) })
	if p.old > 0 {
		problems = append(problems, fmt.Errorf("%d replicas weren't upgraded", p.old))
	}
	p.mu.Unlock()
	if len(table) > 0 {
		problems = append(problems, p.fillGaps(ctx, table))
	}
	if ctx.Err() != nil {
		problems = []error{context.Cause(ctx)} // whatever else it says follows from that
	}
	problem := errors.Join(problems...)

	p.mu.Lock()
	defer p.mu.Unlock()
	o := newOutcome(t, found, table)
	if p.Scenario == powerCut && p.Async {
		o = o.mayLose(t)
	}
	fmt.Fprintln(p.out)
	t.Print(p.out)
	found.Print(p.out)
	if problem != nil {
		fmt.Fprintln(p.out, problem)
	}
	former := "died"
	if p.Scenario == handover || p.Scenario == upgrade {
		former = "from"
	}
	printTable(p.out, p.began, former, table)
	fmt.Fprintln(p.out, o)
	return o.ok() && problem == nil
}

// compare waits until all replicas have executed equally far, and judges by the state of each.
func (p *Play) compare(ctx context.Context, known json.RawMessage) (Verdict, []error) {
	settling, cancel := context.WithTimeout(ctx, settleTimeout)
	defer cancel()
	states, first := map[string]json.RawMessage{}, ""
	var errs []error
	for i, g := range p.scenery.groups { // who calls is done before who is called
		v, err := g.await(settling, view.even)
		if err != nil {
			errs = append(errs, fmt.Errorf("the replicas haven't settled: %w", err))
		}
		dumps, failed := g.dumps(ctx)
		errs = append(errs, failed...)
		maps.Copy(states, dumps)
		if i == 0 {
			first = reference(v, dumps)
		}
	}
	found, err := p.Judge(known, states, first)
	if err != nil {
		errs = append(errs, fmt.Errorf("what the callers or the replicas know can't be read: %w", err))
	}
	return found, errs
}

// ask asks the client.
func (p *Play) ask(ctx context.Context, timeout time.Duration, c command) (event, error) {
	ctx, cancel := context.WithTimeout(ctx, timeout)
	defer cancel()
	return p.client.Call(ctx, c)
}

// fillGaps asks the client for the longest calls.
func (p *Play) fillGaps(ctx context.Context, table []row) error {
	var marks []time.Time
	for _, r := range table {
		marks = append(marks, r.at)
	}
	e, err := p.ask(ctx, 5*time.Second, command{Do: doGaps, Marks: marks})
	if err != nil {
		return err
	}
	if len(e.Gaps) != len(marks) {
		return fmt.Errorf("client: %d gaps for %d failovers", len(e.Gaps), len(marks))
	}
	for i := range table {
		table[i].longest = e.Gaps[i]
	}
	return nil
}

// reference is the replica whose state the others are compared with: the primary, if its state is
// known.
func reference(v view, states map[string]json.RawMessage) string {
	leader, _ := v.leader()
	if _, ok := states[leader.name]; ok {
		return leader.name
	}
	for _, r := range v {
		if _, ok := states[r.name]; ok {
			return r.name
		}
	}
	return ""
}
