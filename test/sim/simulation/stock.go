package simulation

import (
	"context"
	"fmt"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/metadata"
	"google.golang.org/grpc/status"
)

const (
	stockHost    = "stock"
	stockRetried = "a stock client's retry succeeded"

	// All attempts together must fit in recoveryTimeout.
	stockAttempts = 8
	stockTimeout  = 2 * time.Second
	stockBackoff  = 400 * time.Millisecond
)

// drawStock adds a stock client to some plans. It skips the plans that check latency, because
// forwarded calls make other replies wait for the backups.
func (p *Plan) drawStock() {
	p.Stock = p.Scope != Backup && !p.Hostile && newRNG(p.Seed, 2900).percent(25)
}

// dialStock connects a client without the library to the replicas, in a random order.
func (r *run) dialStock(d rng) *grpc.ClientConn {
	return r.cluster.DialStock(stockHost, d.Perm(r.plan.Replicas), r.dialOptions()[0])
}

// runStock makes calls from a stock client until stop is closed.
func (r *run) runStock(stop <-chan struct{}) {
	p := r.plan
	d := newRNG(r.plan.Seed, 2901)
	failures := newRNG(r.plan.Seed, 14402)
	r.recordClientExit(stockHost) // it has no session, so it cannot receive DataLoss
	conn := r.dialStock(d)
	defer conn.Close()
	for k := 0; ; k++ {
		select {
		case <-stop:
			return
		case <-time.After(p.thinkTime(d, r.elapsed(), p.Clients, k)):
		}
		request := p.vary(d, p.request(d, fmt.Sprint("s", k), 0))
		if d.percent(p.ReadPct / 2) {
			request = p.read(d, request.ID)
		}
		r.callStock(conn, Call{Request: p.drawFailures(failures, request)}, d)
	}
}

// makeFinalStockCall makes a call that must succeed.
func (r *run) makeFinalStockCall() {
	d := newRNG(r.plan.Seed, 2902)
	r.callStock(r.dialStock(d), Call{Request: r.plan.request(d, "last.stock", 0), Final: true}, d)
}

// callStock retries a call with one idempotency key, and records all attempts as one Call. Some
// first attempts time out early, so that the retry meets a running or completed original.
func (r *run) callStock(conn *grpc.ClientConn, c Call, d rng) {
	c.Worker, c.Host, c.Stable, c.Began = -2000, stockHost, true, r.elapsed()
	c.Request.ReplySize = min(c.Request.ReplySize, maxStoredReply)
	keyed := metadata.AppendToOutgoingContext(r.ctx, "idempotency-key", c.Request.ID)
	timeout := oneOf(d, stockTimeout, stockTimeout, d.between(100*time.Microsecond, 3*time.Millisecond))
	for attempt := range stockAttempts {
		ctx, cancel := context.WithTimeout(keyed, timeout)
		c.Reply, c.Err = Invoke(ctx, conn, c.Request)
		cancel()
		c.Code = status.Code(c.Err)
		timeout = stockTimeout
		if c.wasMasked() { // the key has stored nothing
			continue
		}
		if c.Err == nil || outcomeOf(c.Code) == Unexpected {
			r.coverage.add(stockRetried, boolToInt(attempt > 0 && c.Err == nil))
			break
		}
		if c.Code != codes.DeadlineExceeded {
			time.Sleep(stockBackoff)
		}
	}
	c.Ended = r.elapsed()
	if c.wasDeclined() {
		r.sendLateDuplicate(keyed, conn, &c, d)
	}
	c.Request.Pad = ""
	if c.Err != nil {
		c.Outcome = max(outcomeOf(c.Code), Unknown) // no code proves that the call was not executed
	}
	r.recordCall(c)
}
