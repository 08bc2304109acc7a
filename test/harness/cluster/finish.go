//go:build unix

package cluster

import (
	"slices"
	"time"

	"google.golang.org/grpc/codes"

	"github.com/understudy-rpc/understudy"
	"github.com/understudy-rpc/understudy/test/harness/ledger"
)

// Result holds the verdict and the client histories of a finished test.
type Result struct {
	Verdict
	Ledgers []Ledger
	c       *Cluster
}

// Finish drains the clients and waits until all running replicas are in sync and caught up. It
// fails the test if their states differ, or if a call was lost, duplicated, reordered, or executed
// despite being rejected.
func (c *Cluster) Finish() *Result {
	c.t.Helper()
	for _, x := range c.clients {
		if !x.killed && !x.finished {
			x.Finish()
		}
	}
	var running []*Replica
	var names []string
	for _, r := range c.replicas {
		if r.process != nil {
			running = append(running, r)
			names = append(names, r.Name)
		}
	}
	c.AwaitInSync(names...)
	primary := c.Primary()
	reference := c.awaitConvergence(primary, running)

	result := &Result{c: c}
	for _, x := range c.clients {
		result.Ledgers = append(result.Ledgers, Ledger{
			Client: x.Name, Killed: x.killed, LossAllowed: x.killed && c.level < understudy.Stable, Started: x.started,
			Calls: x.Calls(), Received: x.Received(),
		})
	}
	result.Verdict = Check(reference.Entries, result.Ledgers)
	c.t.Logf("%v; the longest call took %v", result.Verdict, Longest(result.Ledgers, 0, never).Round(time.Millisecond))
	if !result.OK() || reference.Backward > 0 {
		c.t.Errorf("guarantees violated: time went backwards %d times; %v", reference.Backward, result.Findings)
	}
	return result
}

// awaitConvergence waits until all replicas have caught up, compares their states and returns the
// primary's. Session expiry may add turns in the meantime, but does not change the ledger.
func (c *Cluster) awaitConvergence(primary *Replica, all []*Replica) ledger.Dump {
	c.t.Helper()
	count := primary.awaitExecuted(0)
	reference := primary.Dump()
	for _, r := range all {
		r.awaitExecuted(count)
		d := r.Dump()
		if d.Digest != reference.Digest || len(d.Entries) != len(reference.Entries) ||
			d.Backward != reference.Backward || d.Ballast != reference.Ballast || d.Sum != reference.Sum {
			c.t.Errorf("%s differs from the primary %s: %d entries and %d, %d bytes of ballast and %d; the first "+
				"difference is at %d",
				r.Name, primary.Name, len(d.Entries), len(reference.Entries), d.Ballast, reference.Ballast,
				firstDifference(d.Entries, reference.Entries))
		}
	}
	return reference
}

// firstDifference returns the first 1-based position at which two histories differ.
func firstDifference(a, b []ledger.Entry) int {
	for i := range min(len(a), len(b)) {
		if a[i] != b[i] {
			return i + 1
		}
	}
	return min(len(a), len(b)) + 1
}

// NoneFailed fails the test if any call has failed.
func (r *Result) NoneFailed() *Result {
	r.c.t.Helper()
	return r.FailedOnly()
}

// FailedOnly fails the test if any call failed with a code that is not in allowed.
func (r *Result) FailedOnly(allowed ...codes.Code) *Result {
	r.c.t.Helper()
	shown := 0
	for _, l := range r.Ledgers {
	calls:
		for _, call := range l.Calls {
			if call.Code == codes.OK {
				continue
			}
			for _, code := range allowed {
				if call.Code == code {
					continue calls
				}
			}
			shown++
			if shown <= 5 {
				r.c.t.Errorf("%s/%d failed after %v: %v: %s", l.Client, call.Call,
					(call.End - call.Start).Round(time.Millisecond), call.Code, call.Text)
			}
		}
	}
	if shown > 5 {
		r.c.t.Errorf("and %d more", shown-5)
	}
	return r
}

// MaxLatency logs and returns the highest latency of the calls in flight between from and to, for
// the given clients or, by default, all.
func (r *Result) MaxLatency(what string, from, to time.Duration, clients ...*Client) time.Duration {
	r.c.t.Helper()
	ledgers := slices.DeleteFunc(slices.Clone(r.Ledgers), func(l Ledger) bool {
		return len(clients) > 0 && !slices.ContainsFunc(clients, func(x *Client) bool { return x.Name == l.Client })
	})
	d := Longest(ledgers, from, to)
	r.c.t.Logf("%s: the longest call took %v", what, d.Round(time.Millisecond))
	return d
}
