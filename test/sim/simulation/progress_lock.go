package simulation

import (
	"context"
	"fmt"
	"slices"
	"time"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/types/known/emptypb"
	"google.golang.org/protobuf/types/known/wrapperspb"

	"github.com/understudy-rpc/understudy"
	"github.com/understudy-rpc/understudy/replica"
	"github.com/understudy-rpc/understudy/understudytest/simnet"
)

// Contenders wait for one lock with understudy.RetryOnChange, and ask for it again as soon as they
// have unlocked it. A waiter that a fault delays may lose its turn. So the order is checked in the
// last rounds, which meet whatever the faults have left in the primary's records of waiters.
//
// A second lock is held throughout the faults. Its waiters form a line before them, and must still
// be in that order afterwards.

const (
	grantedInOrder = "the lock went to a waiter ahead of a later one"
	lineSurvived   = "waiters kept their order across a takeover"

	lockKey    = "2/lock" // moves with the third cell
	lockTTL    = 2 * time.Second
	lastRounds = 3

	lineKey    = "4/lock" // never moves, because a move may reorder its waiters
	lineLength = 4
	lineTime   = 150 * time.Millisecond // the line forms within this time, before any fault

	// arrivalMargin exceeds the time that a call needs to reach the primary without faults.
	arrivalMargin = 10 * time.Millisecond
	// distantDelay delays the wake-ups of one client in the last rounds. Otherwise a woken waiter
	// would win the race against the previous holder even if the primary kept no order.
	distantDelay = 2 * time.Millisecond
)

// lockHolders has the ID of the call that holds the lock.
var lockHolders = understudy.NewTable[*wrapperspb.StringValue]("lock holders")

// hold takes a lock that does not expire.
func hold(_ any, ctx context.Context, in *keyedRequest) (*emptypb.Empty, error) {
	lockHolders.Put(ctx, understudy.Path(in.GetEdition()), wrapperspb.String(in.GetName()))
	return new(emptypb.Empty), nil
}

func lock(_ any, ctx context.Context, in *keyedRequest) (*emptypb.Empty, error) {
	if _, held := lockHolders.Get(ctx, understudy.Path(in.GetEdition())); held {
		return nil, understudy.RetryOnChange(status.Error(codes.NotFound, "the lock is held"), time.Hour)
	}
	lockHolders.Put(ctx, understudy.Path(in.GetEdition()), wrapperspb.String(in.GetName()), understudy.TTL(lockTTL))
	return new(emptypb.Empty), nil
}

func unlock(_ any, ctx context.Context, in *keyedRequest) (*emptypb.Empty, error) {
	if holder, _ := lockHolders.Get(ctx, understudy.Path(in.GetEdition())); holder.GetValue() == in.GetName() {
		lockHolders.Delete(ctx, understudy.Path(in.GetEdition()))
	}
	return new(emptypb.Empty), nil
}

// grant is a successful call of Lock. The caller unlocks only after the call has returned, so the
// ends of the spans are in the order of the grants.
type grant struct {
	span
	contender int
}

func (g grant) String() string {
	return fmt.Sprintf("contender %d (asked at %v, granted at %v)", g.contender, g.from, g.to)
}

// settleTime returns how long after the faults, with all replicas in-sync, a call may still be
// delayed: by a client's reconnection, or by the last sync of a slow disk.
func (p Plan) settleTime() time.Duration {
	longest := 2500 * time.Millisecond
	for _, f := range p.Faults {
		if f.Kind == slowDisk {
			longest = max(longest, f.Extra+time.Second)
		}
	}
	return longest
}

// contend locks and unlocks until it has finished the last rounds. The first contender is a stock
// client if the plan has one.
func (w *progress) contend(i int) {
	p := w.r.plan
	d := newRNG(p.Seed, uint64(5130+i))
	call := func(method string, in *keyedRequest, timeout time.Duration) error {
		_, err := w.call(w.ctx, i, method, in, timeout)
		return err
	}
	if i == 0 && p.Stock {
		conn := w.r.dialStock(d)
		defer conn.Close()
		call = func(method string, in *keyedRequest, timeout time.Duration) error {
			_, err := w.callOn(w.ctx, conn, stockHost, method, in, timeout)
			return err
		}
	}
	w.sleep(time.Duration(i+1) * 1237 * time.Microsecond) // stagger the contenders
	for rounds := 0; rounds < lastRounds && w.ctx.Err() == nil; {
		in := &keyedRequest{Edition: lockKey, Name: w.newID()}
		g := grant{span{from: w.r.elapsed()}, i}
		isLast := w.settled.Load()
		err := call("Lock", in, p.deadline(d))
		g.to = w.r.elapsed()
		switch {
		case err != nil:
		case isLast:
			rounds++
			w.update(func(rec *ProgressRecord) { rec.Grants = append(rec.Grants, g) })
			w.sleep(d.between(2*arrivalMargin, 8*arrivalMargin))
		default:
			w.sleep(p.pauseBeforeFault(d, g.to, 600*time.Millisecond))
		}
		if err == nil || outcomeOf(status.Code(err)) == Unknown {
			_ = call("Unlock", in, time.Minute) // after a failure, the TTL unlocks
		}
		if err != nil {
			w.sleep(retryInterval)
		}
	}
}

// lineHolder returns the request with which the second lock is held and unlocked.
func lineHolder() *keyedRequest { return &keyedRequest{Edition: lineKey, Name: "holder"} }

// formLine takes the second lock, and lets its waiters arrive one after the other.
func (w *progress) formLine() {
	if _, err := w.call(w.ctx, 0, "Hold", lineHolder(), lineTime); err != nil {
		w.r.t.Errorf("liveness: a call failed without any fault: %v", err)
	}
	for i := range lineLength {
		w.contenders.Go(func() { w.waitInLine(lineLength - i) })
		w.sleep(2 * arrivalMargin)
	}
}

// waitInLine calls Lock once. A fault may end that call, which then leaves the line.
func (w *progress) waitInLine(i int) {
	in := &keyedRequest{Edition: lineKey, Name: w.newID()}
	g := grant{span{from: w.r.elapsed()}, i}
	_, err := w.call(w.ctx, i, "Lock", in, time.Hour)
	g.to = w.r.elapsed()
	w.update(func(rec *ProgressRecord) {
		switch {
		case w.ctx.Err() != nil:
			rec.Unfinished = append(rec.Unfinished, fmt.Sprintf("waiter %d never got the second lock", i))
		case err == nil && w.settled.Load():
			rec.Line = append(rec.Line, g)
		}
	})
	_, _ = w.call(w.ctx, i, "Unlock", in, time.Minute) // after a failure, the TTL unlocks
}

// awaitLastRounds waits until every contender has had the lock lastRounds more times, and the line
// has been served.
func (w *progress) awaitLastRounds() {
	before := w.r.epochs()
	w.delayMessagesTo(w.r.clients[1].host(), distantDelay)
	defer w.delayMessagesTo(w.r.clients[1].host(), 0)
	w.settled.Store(true)
	timeout := time.AfterFunc(recoveryTimeout, w.cancel)
	for w.ctx.Err() == nil { // an attempt may report an earlier loss of data
		if _, err := w.call(w.ctx, 0, "Unlock", lineHolder(), time.Minute); err == nil {
			break
		}
		w.sleep(retryInterval)
	}
	w.contenders.Wait()
	timeout.Stop()
	tookOver := !slices.Equal(before, w.r.epochs())
	w.update(func(rec *ProgressRecord) {
		if want := lastRounds * w.config.Contenders; len(rec.Grants) < want {
			rec.Unfinished = append(rec.Unfinished,
				fmt.Sprintf("the lock was granted %d times, want %d: %v", len(rec.Grants), want, rec.Grants))
		}
		if tookOver { // the group had not settled
			rec.Grants = nil
			rec.Line = nil
		}
	})
}

func (w *progress) delayMessagesTo(client string, d time.Duration) {
	for _, g := range w.r.groups {
		for i := range w.r.plan.Replicas {
			g.cluster.Network().Slow(simnet.Link{From: g.replicaHost(i), To: client}, d)
		}
	}
}

// epochs returns the current epoch of each group.
func (r *run) epochs() (epochs []uint64) {
	for _, g := range r.groups {
		epochs = append(epochs, g.cluster.View().Epoch)
	}
	return epochs
}

func (v *verifier) checkLocks(rec *ProgressRecord) {
	v.rec.Coverage.add(grantedInOrder, v.checkOrder("order of waiters", rec.Grants))
	pairs := v.checkOrder("order of waiters across faults", rec.Line)
	tookOver := slices.ContainsFunc(v.rec.Failovers, func(f replica.Failover) bool {
		return f.Group == group && f.ServingAt.After(v.rec.Began)
	})
	v.rec.Coverage.add(lineSurvived, boolToInt(pairs > 0 && tookOver))
}

// checkOrder checks that no contender got a lock before one that had asked earlier. It returns the
// number of pairs that waited at the same time, or 0 after a violation.
func (v *verifier) checkOrder(property string, grants []grant) (pairs int) {
	for _, first := range grants {
		for _, later := range grants {
			if later.from < first.from+arrivalMargin || later.from > first.to {
				continue
			}
			if later.to < first.to {
				v.failf("%s: %v overtook %v", property, later, first)
				return 0
			}
			pairs++
		}
	}
	return pairs
}
