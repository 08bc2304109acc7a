package dial

import (
	"cmp"
	"context"
	"net"
	"slices"
	"time"
)

// An answer is the result of Resolve.
type answer struct {
	addrs []string
	err   error
}

// A dialResult is the outcome of the dial of one address.
type dialResult struct {
	resolved string
	conn     net.Conn
	err      error
}

// race dials the addresses of the name in addr, as the package comment describes. It returns the
// first connection and its address, or the first error.
func (d *Dialer) race(ctx context.Context, addr string, timeout time.Duration) (net.Conn, string, error) {
	ctx, cancel := context.WithCancel(ctx)
	defer cancel() // ends the dials that have lost

	var untried []string
	early := d.LastWorked(addr)
	if early != "" {
		untried = []string{early}
	}

	// The wait for the lookup outlasts the race if the early dial wins.
	answers := make(chan answer, 1) // nil once the answer has arrived
	go func(to chan<- answer) {
		addrs, err := d.Resolve(context.WithoutCancel(ctx), addr)
		to <- answer{addrs, err}
	}(answers)

	var (
		results  = make(chan dialResult)
		running  = map[string]context.CancelFunc{}
		delay    <-chan time.Time // nil if the next dial may begin
		firstErr error
	)
	for answers != nil || len(untried) > 0 || len(running) > 0 {
		if delay == nil && len(untried) > 0 {
			running[untried[0]] = d.startDial(ctx, untried[0], timeout, results)
			untried = untried[1:]
			delay = time.After(AttemptDelay)
		}

		select {
		case <-ctx.Done():
			return nil, "", cmp.Or(firstErr, ctx.Err())

		case <-delay:
			delay = nil

		case a := <-answers:
			answers = nil
			firstErr = cmp.Or(firstErr, a.err)

			if stop := running[early]; stop != nil && !slices.Contains(a.addrs, early) {
				stop()
				delete(running, early)
				delay = nil
			}
			untried = slices.DeleteFunc(a.addrs, func(resolved string) bool { return resolved == early })

		case r := <-results:
			if running[r.resolved] == nil { // the lookup has omitted the address
				closeIfConnected(r)
				continue
			}
			delete(running, r.resolved)

			if r.err != nil {
				if ctx.Err() == nil { // a canceled attempt says nothing about the address
					d.Demote(addr, r.resolved)
				}
				firstErr = cmp.Or(firstErr, r.err)
				delay = nil
				continue
			}

			d.Promote(addr, r.resolved)
			if answers != nil {
				go closeIfOmitted(r, answers)
			}
			return r.conn, r.resolved, nil
		}
	}
	return nil, "", firstErr
}

// startDial dials one address in a new goroutine, and sends the result unless the dial was stopped.
func (d *Dialer) startDial(
	ctx context.Context, resolved string, timeout time.Duration, results chan<- dialResult,
) (stop context.CancelFunc) {
	ctx, stop = context.WithCancel(ctx)
	go func() {
		conn, err := d.connect(ctx, resolved, timeout)
		r := dialResult{resolved, conn, err}
		select {
		case results <- r:
		case <-ctx.Done():
			closeIfConnected(r)
		}
	}()
	return stop
}

// closeIfOmitted waits for the answer, and closes r's connection unless that lists its address.
func closeIfOmitted(r dialResult, answers <-chan answer) {
	if a := <-answers; !slices.Contains(a.addrs, r.resolved) {
		closeIfConnected(r)
	}
}

func closeIfConnected(r dialResult) {
	if r.err == nil {
		_ = r.conn.Close() // its user, if it has one, notices and dials again
	}
}
