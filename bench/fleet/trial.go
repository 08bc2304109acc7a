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
	Name     string
	Stop     bool // use SIGSTOP until calls resume, instead of SIGKILL
	Sessions int  // of the client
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
	end := f.beginGap(ctx, f.Client)
	defer end()
	if err := awaitCalls(ctx, f.Client); err != nil {
		return t, err
	}

	at := time.Now()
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
	return t, f.finishTrial(ctx, k, leader, at, &t)
}

// beginGap makes client generate load and measure how long a fault interrupts it. The returned
// function waits for the result and may be called more than once.
func (f *Fleet) beginGap(ctx context.Context, client *control.Child) func() gapResult {
	answered := make(chan gapResult, 1)
	go func() {
		e, err := client.Request(ctx, control.Command{Do: control.DoGap, Callers: GapCallers, For: GapBound},
			GapBound+control.RequestTimeout)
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

// gapResult is a client's reply to [control.DoGap], or the error of that command.
type gapResult struct {
	control.Event
	Err error
}

// awaitCalls waits until client has completed MinCallsBeforeFault calls.
func awaitCalls(ctx context.Context, client *control.Child) error {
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

// finishTrial waits for the live servers to converge, verifies their state, and fills in t's phases
// and duplicates.
func (f *Fleet) finishTrial(ctx context.Context, k Fault, leader int, at time.Time, t *Trial) error {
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
	exactly := !f.System.Raft && t.Gap.Failed == 0 // expect exactly-once execution
	if exactly && (t.Duplicates != 0 || now.Sum != f.Expect.Sum+t.Gap.Sum) {
		return fmt.Errorf("%w: state is %+v after %d successful calls", errStateMismatch, now, known)
	}
	f.Expect.Adds = now.Adds
	f.Expect.Sum = now.Sum
	return nil
}
