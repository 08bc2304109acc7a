package simulation

import (
	"context"
	"encoding/json"
	"fmt"
	"hash/crc32"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/types/known/emptypb"
	"google.golang.org/protobuf/types/known/wrapperspb"

	"github.com/understudy-rpc/understudy/internal/testutil/testservice"
)

// callsBack reports whether the handler of r makes a callback. m may be nil.
func (m *Mutual) callsBack(r Request) bool {
	if m == nil || r.Method == primaryOnly {
		return false
	}
	return int(crc32.ChecksumIEEE([]byte(r.ID))%100) < m.CallbackPct
}

// callback returns the request with which the second group reports r to the first one. It adds a
// ledger entry, and changes no balance.
func (r Request) callback() Request {
	return Request{ID: "callback of " + r.ID, Op: "read", Cell: r.Cell, Variant: Variant{Method: oneWay}}
}

// callBack puts the callback of r into the outbox.
func (c *nestedClient) callBack(ctx context.Context, r Request) MoveResult {
	callback := r.callback()
	now := c.to.elapsed()
	c.to.recordMove(callback.ID, span{now, now}, false)

	if err := c.conn.Invoke(ctx, fullMethod(oneWay), callback.message(), new(emptypb.Empty)); err != nil {
		return MoveResult{status.Code(err), err.Error()}
	}
	return queued
}

// A lookup is a call whose handler reads from the other group and returns the result. The client
// adds that read to the other group's history, where all checks of reads apply to it.
const (
	orderedLookup  = "/simulation.Lookups/Ordered"
	readOnlyLookup = "/simulation.Lookups/ReadOnly"

	lookupKey    = "lookup" // covers no cell, so that lookups continue while a move waits
	lookupWorker = -2000
)

var lookupsDesc = testservice.Describe("simulation.Lookups",
	unary("Ordered", lookUp), unary("ReadOnly", lookUp).ReadOnly())

func (p Plan) hasLookups() bool { return p.Mutual != nil && p.Mutual.Lookups }

// lookUp handles a lookup. It returns a MoveResult, so that the client can distinguish the errors
// of the two groups.
func lookUp(s server, ctx context.Context, in string) (string, error) {
	var read Request
	if err := json.Unmarshal([]byte(in), &read); err != nil {
		return "", status.Error(codes.InvalidArgument, err.Error())
	}

	c := s.(*Service).nested
	began := c.to.elapsed()
	reply, err := Invoke(ctx, c.conn, read)
	if err != nil {
		c.to.recordMove(read.ID, span{began, c.to.elapsed()}, false)
		c.to.recordMoveError(read.ID, err)
		return text(MoveResult{status.Code(err), err.Error()}), nil
	}
	return text(MoveResult{Text: text(reply)}), nil
}

// runLookups makes lookups until stop is closed.
func (c *client) runLookups(stop <-chan struct{}) {
	d := newRNG(c.r.plan.Seed, 8901)
	to := c.r.other()
	pause := 2 * secondGroupDelay // both plans have begun by then

	for k := 0; c.pause(pause, stop); k++ {
		conn, host, _ := c.current(stop)
		if conn == nil {
			return
		}

		read := to.plan.read(d, fmt.Sprint("nested read ", k))
		read.Pad = ""
		read.ReplySize = 0
		c.r.makeLookup(conn, host, oneOf(d, orderedLookup, readOnlyLookup), read)
		pause = to.plan.pauseBeforeLookup(d, to.elapsed())
	}
}

// pauseBeforeLookup makes many reads reach p's group while a fault may have given it two primaries.
func (p Plan) pauseBeforeLookup(d rng, now time.Duration) time.Duration {
	const window = 150 * time.Millisecond

	pause := d.between(p.Load/100, p.Load/25)
	for _, f := range p.Faults {
		if f.Kind == isolateWithCaller && now < f.At+window {
			pause = min(pause, max(f.At-now, d.between(time.Millisecond, 5*time.Millisecond)))
		}
	}
	return pause
}

// makeLookup makes one lookup. It records the nested read, or else the failure of the lookup.
func (r *run) makeLookup(conn *grpc.ClientConn, host, method string, read Request) {
	ctx, cancel := context.WithTimeout(r.ctx, time.Minute)
	defer cancel()

	to := r.other()
	lookup := Call{Worker: lookupWorker, Host: host, Began: r.elapsed(),
		Request: Request{ID: "lookup for " + read.ID, Op: "read", Read: method == readOnlyLookup}}
	nested := Call{Worker: lookupWorker, Host: "the other group", Request: read, Stable: true, Began: to.elapsed()}

	out := new(wrapperspb.StringValue)
	lookup.Err = conn.Invoke(ctx, method, &keyedRequest{Name: text(read), Oneofs: []string{lookupKey}}, out)
	if lookup.Err != nil {
		lookup.Ended = r.elapsed()
		lookup.Code = status.Code(lookup.Err)
		lookup.Outcome = outcomeOf(lookup.Code)
		r.recordCall(lookup)
		return
	}

	var result MoveResult
	if err := json.Unmarshal([]byte(out.GetValue()), &result); err != nil {
		result = MoveResult{codes.Internal, err.Error()}
	}
	nested.Ended = to.elapsed()
	nested.setResult(result)

	to.mu.Lock()
	nested.FirstFailed = to.moves[read.ID].failed[result.Text]
	to.mu.Unlock()

	to.recordCall(nested)
	r.coverage.add(nestedReadAccepted, boolToInt(nested.Outcome == Accepted))
}
