package simulation

import (
	"context"
	"fmt"
	"sync"
	"sync/atomic"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/types/known/emptypb"

	"github.com/understudy-rpc/understudy"
	"github.com/understudy-rpc/understudy/internal/testutil/testservice"
	"github.com/understudy-rpc/understudy/replica"
)

// A producer adds tokens to two queues, which move with the first two cells. Consumers wait for
// them with understudy.RetryOnChange and a timeout beyond the run, so that only a wake-up ends a
// call. A consumer's last call waits through upgrades and disasters.

const (
	waiterWoken = "a waiting call took a token"

	tokenService = "/simulation.Tokens/"
	tokenQueues  = 2
)

var (
	tokens   = understudy.NewTable[*emptypb.Empty]("tokens")   // queue/producing call
	receipts = understudy.NewTable[*emptypb.Empty]("receipts") // queue/consuming call

	tokensDesc = testservice.Describe("simulation.Tokens", testservice.Unary("Put", putToken),
		testservice.Unary("Peek", awaitToken(0, false)), testservice.Unary("Take", awaitToken(time.Hour, true)),
		testservice.Unary("TakeOnPrimary", awaitToken(time.Hour, true)),
		testservice.Unary("Look", awaitToken(time.Hour, false)).ReadOnly())
)

// A request has the ID of its call in Name, and the queue in Edition.
func putToken(_ any, ctx context.Context, in *keyedRequest) (*emptypb.Empty, error) {
	tokens.Put(ctx, understudy.Path(in.GetEdition()+"/"+in.GetName()), new(emptypb.Empty))
	return new(emptypb.Empty), nil
}

func awaitToken(timeout time.Duration, take bool) func(any, context.Context, *keyedRequest) (*emptypb.Empty, error) {
	return func(_ any, ctx context.Context, in *keyedRequest) (*emptypb.Empty, error) {
		for key, token := range tokens.Scan(ctx, understudy.Path(in.GetEdition())) {
			receipt := in.GetEdition() + "/" + in.GetName()
			if _, repeated := receipts.Get(ctx, understudy.Path(receipt)); repeated {
				return nil, status.Error(codes.AlreadyExists, "two attempts of the call have committed")
			}
			if take {
				tokens.Delete(ctx, key)
				receipts.Put(ctx, understudy.Path(receipt), token)
			}
			return token, nil
		}
		return nil, understudy.RetryOnChange(status.Error(codes.NotFound, "no token"), timeout)
	}
}

// hasWaiters excludes the plans that check latency.
func (p Plan) hasWaiters() bool {
	if p.Clients == 0 {
		return false
	}
	return p.Keys != nil && p.Progress == nil && p.Scope != Backup && !p.Hostile && newRNG(p.Seed, 3950).percent(50)
}

func (p Plan) tokensDesc() *grpc.ServiceDesc {
	desc := tokensDesc
	if p.ReadPct == 0 { // a read-only method changes takeovers
		desc.Methods = desc.Methods[:len(desc.Methods)-1]
	}
	return &desc
}

func (p Plan) waiterOptions() []replica.Option {
	opts := []replica.Option{replica.WithPrimaryOnly(tokenService + "TakeOnPrimary")}
	for _, m := range p.tokensDesc().Methods {
		opts = append(opts, replica.WithKey(tokenService+m.MethodName, streamKeyField))
	}
	return opts
}

// waiters is the workload of a run.
type waiters struct {
	r       *run
	calls   atomic.Int64
	waiting [tokenQueues]atomic.Int32 // the consumers that have not finished
	cancel  func()
	done    sync.WaitGroup
}

// startWaiters returns nil unless the plan has waiters.
func (r *run) startWaiters(stop <-chan struct{}) *waiters {
	p := r.plan
	if !p.hasWaiters() {
		return nil
	}
	ctx, cancel := context.WithCancel(r.ctx)
	w := &waiters{r: r, cancel: cancel}
	r.group.Go(func() { w.produce(ctx, stop) })
	for i := range 2*p.Clients + boolToInt(p.Stock) {
		w.waiting[i%tokenQueues].Add(1)
		w.done.Add(1)
		r.group.Go(func() {
			defer w.done.Done()
			defer w.waiting[i%tokenQueues].Add(-1)
			w.consume(ctx, i, stop)
		})
	}
	return w
}

func (w *waiters) produce(ctx context.Context, stop <-chan struct{}) {
	p := w.r.plan
	c := w.r.clients[0]
	d := newRNG(w.r.plan.Seed, 3951)
	for k := 0; c.pause(2*p.thinkTime(d, w.r.elapsed(), 0, k)+5*time.Millisecond, stop); k++ {
		if conn, host, _ := c.current(stop); conn != nil {
			w.call(ctx, conn, host, "Put", d.IntN(tokenQueues), time.Second)
		}
	}
}

// consume uses client i/2, or a stock client if there is no such client.
func (w *waiters) consume(ctx context.Context, i int, stop <-chan struct{}) {
	p := w.r.plan
	d := newRNG(w.r.plan.Seed, uint64(3960+i))
	methods := []string{"Take", "Take", "TakeOnPrimary", "Look"}[:3+min(p.ReadPct, 1)]
	conn := (*grpc.ClientConn)(nil)
	host := stockHost
	if i/2 == p.Clients {
		conn = w.r.dialStock(d)
		defer conn.Close()
	}
	for w.r.clients[0].pause(d.between(time.Millisecond, 20*time.Millisecond), stop) {
		if i/2 < p.Clients {
			conn, host, _ = w.r.clients[i/2].current(stop)
			if conn == nil {
				return
			}
		}
		method := oneOf(d, methods...)
		timeout := oneOf(d, time.Hour, time.Hour, p.deadline(d))
		if w.call(ctx, conn, host, method, i%tokenQueues, timeout) == codes.OK && method != "Look" {
			w.r.coverage.add(waiterWoken, 1)
		}
	}
}

// call reports a status that the library must not return, and returns its code.
func (w *waiters) call(
	ctx context.Context, conn *grpc.ClientConn, host, method string, queue int, timeout time.Duration,
) codes.Code {
	ctx, cancel := context.WithTimeout(ctx, timeout)
	defer cancel()
	id := fmt.Sprint("token", w.calls.Add(1))
	c := Call{Host: host, Request: Request{ID: id, Op: "read", Variant: Variant{Rollback: true}}, Began: w.r.elapsed(),
		Outcome: Unknown, Waits: method != "Put" && method != "Peek"}
	c.Err = conn.Invoke(ctx, tokenService+method, &keyedRequest{Name: id, Edition: fmt.Sprint(queue, "/tokens")},
		new(emptypb.Empty))
	c.Ended = w.r.elapsed()
	c.Code = status.Code(c.Err)
	switch {
	case c.Code == codes.DataLoss: // a client receives it only once, and the checks look for it
		w.r.recordCall(c)
	case c.Code == codes.OK, c.Code == codes.NotFound && method == "Peek":
	case outcomeOf(c.Code) == Unexpected:
		w.r.t.Errorf("waiters: %s of %s at %v: %v", method, host, c.Ended, c.Err)
	}
	return c.Code
}

// finish adds one token at a time until every consumer has ended. None may sleep while its queue
// has a token.
func (w *waiters) finish() {
	if w == nil {
		return
	}
	defer w.done.Wait()
	defer w.cancel()
	r := w.r
	conn, host, _ := r.clients[0].current(nil)
	for queue := range w.waiting {
		for until := r.elapsed() + recoveryTimeout; w.waiting[queue].Load() > 0; time.Sleep(20 * time.Millisecond) {
			if r.elapsed() > until {
				r.t.Errorf("lost wake-up: %d calls sleep although queue %d has a token", w.waiting[queue].Load(), queue)
				return
			}
			if w.call(r.ctx, conn, host, "Peek", queue, recoveryTimeout) == codes.NotFound {
				w.call(r.ctx, conn, host, "Put", queue, recoveryTimeout)
			}
		}
	}
}
