package simulation

import (
	"context"
	"errors"
	"log/slog"
	"slices"
	"strings"
	"time"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/understudy-rpc/understudy/replica"
)

// The ledgers only grow. So that a group crosses its state quota many times, an operator keeps
// raising a small one, to a different value at each replica, and lifts it when the faults end.

const (
	quotaRefused = "the state quota refused a call"
	quotaResumed = "a write succeeded after the state quota had refused one"

	quotaDiscarded = "state quota discarded the writes of a call after its side effect" // a warning

	liftedQuota = 1 << 30
)

// drawQuota gives a quarter of the services with tables a small quota. It skips the plans in which
// every call must succeed.
func (p *Plan) drawQuota() {
	if d := newRNG(p.Seed, 4010); p.Keys != nil && !p.Hostile && !p.OutageOnly && d.percent(25) {
		p.Keys.QuotaStep = oneOf(d, 4<<10, 8<<10, 24<<10)
	}
}

func (p Plan) hasQuota() bool { return p.Keys != nil && p.Keys.QuotaStep > 0 }

// quota returns the state quota of replica i at this time.
func (r *run) quota(i int) int {
	if r.plan.Progress != nil && !r.quotaLifted.Load() {
		return r.plan.Progress.Quota
	}
	if !r.plan.hasQuota() || r.quotaLifted.Load() {
		return liftedQuota
	}
	steps := 3 + int(r.elapsed()/quotaInterval)
	return r.plan.Keys.QuotaStep*steps + 1000*i
}

const quotaInterval = 250 * time.Millisecond

func (r *run) quotaOption(host string) replica.Option {
	return replica.WithStateQuota(r.quota(hostIndex(host)))
}

func (r *run) setQuotas() {
	for _, g := range r.groups {
		g.copies.mu.Lock()
		for i := range r.plan.Replicas {
			if p, ok := g.copies.processes[i]; ok {
				_ = p.SetStateQuota(r.quota(i)) // it is positive
			}
		}
		g.copies.mu.Unlock()
	}
}

// raiseQuotas runs the operator until liftQuotas is called.
func (r *run) raiseQuotas() {
	for !r.quotaLifted.Load() && r.ctx.Err() == nil {
		r.setQuotas()
		time.Sleep(quotaInterval)
	}
}

// liftQuotas waits until no group is limited any longer.
func (r *run) liftQuotas() {
	r.quotaLifted.Store(true)
	r.retry("lift the state quota", func(context.Context) error {
		r.setQuotas()
		for _, g := range r.groups {
			if g.cluster.Replica(g.cluster.Primary()).Status().State.Quota < liftedQuota {
				return errors.New("the primary has not heard from every replica")
			}
		}
		return nil
	})
	r.lifted = r.elapsed()
}

func isQuotaError(err error) bool {
	return status.Code(err) == codes.ResourceExhausted && strings.Contains(err.Error(), "state quota exceeded")
}

// isLateQuotaError reports whether a call has lacked space after a side effect.
func isLateQuotaError(err error) bool {
	return strings.Contains(status.Convert(err).Message(), "state quota exceeded after a side effect")
}

func (c *counts) recordEffect(id string) {
	c.mu.Lock()
	defer c.mu.Unlock()
	c.effects[id] = true
}

func (c *counts) recordNestedCall(id string, orderNum uint64) {
	c.mu.Lock()
	defer c.mu.Unlock()

	c.nestedCalls[id] = append(c.nestedCalls[id], orderNum)
}

// recordDiscard saves the order number in the warning quotaDiscarded.
func (c *counts) recordDiscard(r slog.Record) {
	c.mu.Lock()
	defer c.mu.Unlock()

	c.n[quotaDiscarded]++
	for a := range r.Attrs {
		if a.Key == "order_num" {
			c.discarded[a.Value.Uint64()] = true
		}
	}
}

// wasDiscarded reports whether a replica has warned that it discarded the writes of a request that
// had made a nested call.
func (c *counts) wasDiscarded(id string) bool {
	c.mu.Lock()
	defer c.mu.Unlock()

	return slices.ContainsFunc(c.nestedCalls[id], func(orderNum uint64) bool { return c.discarded[orderNum] })
}

// checkRefusals checks that refused calls had no side effects. checkCalls and checkTables verify
// that they changed no rows, and checkSecondGroup that they made no nested call.
func (v *verifier) checkRefusals() {
	refused := false
	for _, c := range v.rec.Calls {
		if refused && c.Outcome == Accepted && !c.Request.Read && c.Ended < v.rec.Plan.HealAt {
			v.rec.Coverage.add(quotaResumed, 1)
		}
		if !isQuotaError(c.Err) {
			continue
		}
		v.rec.Coverage.add(quotaRefused, 1)
		refused = true
		switch {
		case !v.rec.Plan.hasQuota() || c.Request.Read:
			v.failf("state quota: %v was refused without a reason", c)
		case c.Outcome == Rejected && v.rec.Coverage.effects[c.Request.ID]:
			v.failf("state quota: %v was refused after a side effect", c)
		}
	}
}
