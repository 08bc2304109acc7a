package fleet

import (
	"context"
	"errors"
	"fmt"
	"time"

	"github.com/understudy-rpc/understudy/bench/control"
	"github.com/understudy-rpc/understudy/bench/internal/cli"
)

// Fault describes how a trial makes the primary fail.
type Fault struct {
	Name       string
	Stop       bool // use SIGSTOP until calls resume, instead of SIGKILL
	KillClient bool // also kill a second client that has calls in flight
	Sessions   int  // sessions of the surviving client
}

// Trial holds the measurements of one failover.
type Trial struct {
	Gap control.GapReport
	// The consecutive phases from the fault to the first reply, as reported by the new primary.
	// They are 0 for systems that do not report takeovers.
	Detection, Election, Takeover, Reply time.Duration
	// Duplicates is the number of executions in excess of the successful calls, mostly from
	// retries.
	Duplicates int64
}

const (
	GapCallers = 16
	GapThink   = 2 * time.Millisecond
	GapBound   = 20 * time.Second
	// MinCallsBeforeFault lets the load reach a steady state first.
	MinCallsBeforeFault = 5 * GapCallers
)

var errStateMismatch = errors.New("server states disagree with each other or with the client")

// Trial kills or stops the primary and measures the interruption. It then waits for that server to
// rejoin. A killed Raft server cannot rejoin, so its fleet cannot be reused.
func (f *Fleet) Trial(ctx context.Context, k Fault) (t Trial, err error) {
	warmUp := max(200*time.Millisecond, time.Duration(k.Sessions)*GapThink)
	_, before, err := f.Burst(ctx, GapCallers, warmUp)
	if err != nil {
		return t, err
	}
	leader := before.Leader()
	var victim *control.Child
	if k.KillClient {
		if victim, err = f.startClient("victim"); err != nil {
			return t, err
		}
		answer := f.BeginGap(ctx, victim)
		defer func() {
			victim.KillAndWait()
			answer()
		}()
		if err := AwaitCalls(ctx, victim); err != nil {
			return t, err
		}
	}
	end := f.BeginGap(ctx, f.Client)
	defer end()
	if err := AwaitCalls(ctx, f.Client); err != nil {
		return t, err
	}

	at := time.Now()
	if victim != nil {
		victim.Kill()
	}
	if k.Stop {
		err = f.Servers[leader].Stop()
		defer f.resume(leader)
	} else {
		f.Servers[leader].Kill()
	}
	if err != nil {
		return t, err
	}
	if _, err := f.Client.Request(ctx, control.Command{Do: control.DoSetFaultTime, At: at},
		control.RequestTimeout); err != nil {
		return t, err
	}
	e := end()
	if e.Err != nil {
		return t, e.Err
	}
	t.Gap = *e.Gap
	if err := f.revive(k, leader); err != nil {
		return t, err
	}
	return t, f.FinishTrial(ctx, k, leader, at, &t)
}

// BeginGap makes client generate load and measure how long a fault interrupts it. The returned
// function waits for the result and may be called more than once.
func (f *Fleet) BeginGap(ctx context.Context, client *control.Child) func() GapResult {
	answered := make(chan GapResult, 1)
	go func() {
		e, err := client.Request(ctx, control.Command{Do: control.DoGap, Callers: GapCallers, For: GapBound},
			GapBound+control.RequestTimeout)
		if err == nil && e.Gap == nil {
			err = errors.New("client did not report the service interruption")
		}
		answered <- GapResult{e, err}
	}()
	var a *GapResult
	return func() GapResult {
		if a == nil {
			got := <-answered
			a = &got
		}
		return *a
	}
}

// GapResult is a client's reply to [control.DoGap], or the error of that command.
type GapResult struct {
	control.Event
	Err error
}

// AwaitCalls waits until client has completed MinCallsBeforeFault calls.
func AwaitCalls(ctx context.Context, client *control.Child) error {
	ctx, cancel := context.WithTimeoutCause(ctx, settleTimeout, errors.New("timed out waiting for replies"))
	defer cancel()
	for {
		e, err := client.Request(ctx, control.Command{Do: control.DoProgress}, control.RequestTimeout)
		if err != nil || e.Calls >= MinCallsBeforeFault {
			return err
		}
		if err := cli.Pause(ctx, PollInterval); err != nil {
			return err
		}
	}
}

// resume sends SIGCONT to a server, which fails only if it has exited.
func (f *Fleet) resume(server int) { _ = f.Servers[server].Continue() }

// revive resumes or restarts the failed server. A killed Raft server stays down, because it has
// lost its in-memory votes and cannot safely rejoin.
func (f *Fleet) revive(k Fault, leader int) error {
	switch {
	case k.Stop:
		f.resume(leader)
		return nil
	case f.System.Raft:
		return nil
	}
	<-f.Servers[leader].Done
	p, err := f.startServer(leader)
	if err == nil {
		f.Servers[leader] = p
	}
	return err
}

// FinishTrial waits for the live servers to converge, verifies their state, and fills in t's phases
// and duplicates.
func (f *Fleet) FinishTrial(ctx context.Context, k Fault, leader int, at time.Time, t *Trial) error {
	if f.System.External {
		f.Expect.Adds += uint64(t.Gap.Calls)
		f.Expect.Sum += t.Gap.Sum
		if t.Gap.Failed > 0 { // their outcome is unknown
			return nil
		}
		return f.checkTotals(ctx, (leader+1)%len(f.Servers))
	}
	live := f
	accept := View.CheckFormed
	if f.System.Raft && !k.Stop {
		rest := *f
		rest.Servers = append(append([]*control.Child(nil), f.Servers[:leader]...), f.Servers[leader+1:]...)
		live = &rest
		accept = View.checkLeader
	}
	known := f.Expect.Adds + uint64(t.Gap.Calls)
	ctx, cancel := context.WithTimeoutCause(ctx, StartTimeout, errStateMismatch)
	defer cancel()
	v, err := live.Await(ctx, func(v View) error { return errors.Join(accept(v), v.checkConverged(known)) })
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
	exactly := !f.System.Raft && !k.KillClient && t.Gap.Failed == 0 // expect exactly-once execution
	if exactly && (t.Duplicates != 0 || now.Sum != f.Expect.Sum+t.Gap.Sum) {
		return fmt.Errorf("%w: state is %+v after %d successful calls", errStateMismatch, now, known)
	}
	f.Expect.Adds = now.Adds
	f.Expect.Sum = now.Sum
	return nil
}
