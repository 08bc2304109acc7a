package main

import (
	"context"
	"errors"
	"fmt"
	"time"
)

// fault describes how a trial makes the primary fail.
type fault struct {
	name       string
	stop       bool // use SIGSTOP until calls resume, instead of SIGKILL
	killClient bool // also kill a second client that has calls in flight
	sessions   int  // sessions of the surviving client
}

// trial holds the measurements of one failover.
type trial struct {
	Gap gapReport
	// The consecutive phases from the fault to the first reply, as reported by the new primary.
	// They are 0 for systems that do not report takeovers.
	Detection, Election, Takeover, Reply time.Duration
	// Duplicates is the number of executions in excess of the successful calls, mostly from
	// retries.
	Duplicates int64
}

const (
	gapCallers = 16
	gapThink   = 2 * time.Millisecond
	gapBound   = 20 * time.Second
	// minCallsBeforeFault lets the load reach a steady state first.
	minCallsBeforeFault = 5 * gapCallers
)

var errStateMismatch = errors.New("server states disagree with each other or with the client")

// trial kills or stops the primary and measures the interruption. It then waits for that server to
// rejoin. A killed Raft server cannot rejoin, so its fleet cannot be reused.
func (f *fleet) trial(ctx context.Context, k fault) (t trial, err error) {
	warmUp := max(200*time.Millisecond, time.Duration(k.sessions)*gapThink)
	_, before, err := f.burst(ctx, gapCallers, warmUp)
	if err != nil {
		return t, err
	}
	leader := before.leader()
	var victim *child
	if k.killClient {
		if victim, err = f.startClient("victim"); err != nil {
			return t, err
		}
		answer := f.beginGap(ctx, victim)
		defer func() {
			victim.KillAndWait()
			answer()
		}()
		if err := awaitCalls(ctx, victim); err != nil {
			return t, err
		}
	}
	end := f.beginGap(ctx, f.client)
	defer end()
	if err := awaitCalls(ctx, f.client); err != nil {
		return t, err
	}

	at := time.Now()
	if victim != nil {
		victim.Kill()
	}
	if k.stop {
		err = f.servers[leader].Stop()
		defer f.resume(leader)
	} else {
		f.servers[leader].Kill()
	}
	if err != nil {
		return t, err
	}
	if _, err := f.client.request(ctx, command{Do: doSetFaultTime, At: at}, requestTimeout); err != nil {
		return t, err
	}
	e := end()
	if e.err != nil {
		return t, e.err
	}
	t.Gap = *e.Gap
	if err := f.revive(k, leader); err != nil {
		return t, err
	}
	return t, f.finishTrial(ctx, k, leader, at, &t)
}

// beginGap makes client generate load and measure how long a fault interrupts it. The returned
// function waits for the result and may be called more than once.
func (f *fleet) beginGap(ctx context.Context, client *child) func() gapResult {
	answered := make(chan gapResult, 1)
	go func() {
		e, err := client.request(ctx, command{Do: doGap, Callers: gapCallers, For: gapBound}, gapBound+requestTimeout)
		if err == nil && e.Gap == nil {
			err = errors.New("client did not report the service interruption")
		}
		answered <- gapResult{e, err}
	}()
	var a *gapResult
	return func() gapResult {
		if a == nil {
			got := <-answered
			a = &got
		}
		return *a
	}
}

type gapResult struct {
	event
	err error
}

// awaitCalls waits until client has completed minCallsBeforeFault calls.
func awaitCalls(ctx context.Context, client *child) error {
	ctx, cancel := context.WithTimeoutCause(ctx, settleTimeout, errors.New("timed out waiting for replies"))
	defer cancel()
	for {
		e, err := client.request(ctx, command{Do: doProgress}, requestTimeout)
		if err != nil || e.Calls >= minCallsBeforeFault {
			return err
		}
		if err := pause(ctx, pollInterval); err != nil {
			return err
		}
	}
}

// resume sends SIGCONT to a server, which fails only if it has exited.
func (f *fleet) resume(server int) { _ = f.servers[server].Continue() }

// revive resumes or restarts the failed server. A killed Raft server stays down, because it has
// lost its in-memory votes and cannot safely rejoin.
func (f *fleet) revive(k fault, leader int) error {
	switch {
	case k.stop:
		f.resume(leader)
		return nil
	case f.system.raft:
		return nil
	}
	<-f.servers[leader].Done
	p, err := f.startServer(leader)
	if err == nil {
		f.servers[leader] = p
	}
	return err
}

// finishTrial waits for the live servers to converge, verifies their state, and fills in t's phases
// and duplicates.
func (f *fleet) finishTrial(ctx context.Context, k fault, leader int, at time.Time, t *trial) error {
	live := f
	accept := view.checkFormed
	if f.system.raft && !k.stop {
		rest := *f
		rest.servers = append(append([]*child(nil), f.servers[:leader]...), f.servers[leader+1:]...)
		live = &rest
		accept = view.checkLeader
	}
	known := f.expect.Adds + uint64(t.Gap.Calls)
	ctx, cancel := context.WithTimeoutCause(ctx, startTimeout, errStateMismatch)
	defer cancel()
	v, err := live.await(ctx, func(v view) error { return errors.Join(accept(v), v.checkConverged(known)) })
	if err != nil {
		return err
	}
	for _, r := range v {
		if o := r.Failover; o != nil && o.Serving.After(at) {
			t.Detection, t.Election, t.Takeover = max(0, o.Suspected.Sub(at)), o.Elected.Sub(o.Suspected),
				o.Serving.Sub(o.Elected)
			t.Reply = max(0, at.Add(t.Gap.FirstReply).Sub(o.Serving))
		}
	}
	now := v[0].State
	t.Duplicates = int64(now.Adds) - int64(known)
	exactly := !f.system.raft && !k.killClient && t.Gap.Failed == 0 // expect exactly-once execution
	if exactly && (t.Duplicates != 0 || now.Sum != f.expect.Sum+t.Gap.Sum) {
		return fmt.Errorf("%w: state is %+v after %d successful calls", errStateMismatch, now, known)
	}
	f.expect.Adds = now.Adds
	f.expect.Sum = now.Sum
	return nil
}

// checkLeader returns nil if there is a leader.
func (v view) checkLeader() error {
	return errorIf(v.leader() < 0, "no leader")
}

// checkConverged returns nil if all states are equal and include at least the given number of
// calls.
func (v view) checkConverged(calls uint64) error {
	for i, r := range v {
		if r.State != v[0].State || r.State.Adds < calls {
			return fmt.Errorf("server %d has %+v, the first %+v, and the client completed %d calls", i, r.State,
				v[0].State, calls)
		}
	}
	return nil
}
