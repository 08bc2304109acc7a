package simulation

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"io"
	"strings"
	"sync"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/metadata"
	"google.golang.org/grpc/status"

	"github.com/understudy-rpc/understudy"
	"github.com/understudy-rpc/understudy/transport"
)

// StreamCall records one streaming call as its caller observed it. Each request sent on it is also
// recorded as a Call.
type StreamCall struct {
	Worker       int
	Method       string
	ID           string
	Host         string
	Cell         int    // the stream's key; 0 without tables
	Group        string // the shard that a keyless stream has named
	Stable       bool
	Final        bool // made after all faults had ended
	Began, Ended time.Duration
	Sent         []string // request IDs, in send order
	From         int      // outputs start after this ledger index
	Received     []ReceivedOutput
	Canceled     bool  // the caller canceled it or its deadline expired
	Err          error // nil if the handler returned nil
}

// ReceivedOutput is an Output and the time at which Recv returned it.
type ReceivedOutput struct {
	Output
	At       time.Duration
	Buffered bool // Recv did not block, so the client may have accepted it earlier
}

func (s StreamCall) String() string {
	return fmt.Sprintf("%s %s stable=%v [%v, %v], %d sent, %d received after entry %d → %v",
		s.Method, s.ID, s.Stable, s.Began,
		s.Ended, len(s.Sent), len(s.Received), s.From, s.Err)
}

// Code returns the call's final status code.
func (s StreamCall) Code() codes.Code { return status.Code(s.Err) }

// activeStream is a StreamCall in progress.
type activeStream struct {
	StreamCall
	r      *run
	stream grpc.ClientStream
	cancel context.CancelFunc

	mu    sync.Mutex // guards calls
	calls []Call     // sent requests that have no reply yet
}

// runStreamWorker makes streaming calls, one at a time, until stop is closed.
func (c *client) runStreamWorker(worker int, stop <-chan struct{}) {
	p := c.r.plan
	d := newRNG(p.Seed, uint64(2000+worker))
	time.Sleep(time.Duration(worker)*1237*time.Microsecond + 719) // stagger the workers
	for k := 0; ; k++ {
		conn, host, hasSession := c.current(stop)
		if conn == nil {
			return
		}
		id := fmt.Sprintf("t%d.%d", worker, k)
		t := StreamCall{Worker: worker, ID: id, Host: host, Stable: d.percent(p.StablePct),
			Method: oneOf(d, "Chat", "Chat", "Follow", "Follow", "Upload", "Watch")}
		c.r.runStream(conn, t, !hasSession, d, stop)
		if !c.pause(p.thinkTime(d, c.r.elapsed(), c.i, k), stop) {
			return
		}
	}
}

// namesGroupFor reports whether a streaming method has no key although its service is sharded.
func (p Plan) namesGroupFor(method string) bool {
	return p.Shards != nil && p.Keys.KeylessStream == method
}

// runStream makes one streaming call and records it. It stops sending when stop is closed.
func (r *run) runStream(conn *grpc.ClientConn, call StreamCall, opensSession bool, d rng, stop <-chan struct{}) {
	deadline := r.plan.deadline(d)
	if call.Final {
		deadline = time.Minute
	}
	ctx, cancel := context.WithTimeout(r.ctx, deadline)
	defer cancel()
	var opts []grpc.CallOption
	if call.Stable {
		opts = append(opts, transport.CallLevel(understudy.Stable))
	}
	call.Stable = call.Stable || r.plan.Level == understudy.Stable
	if r.plan.Keys != nil {
		call.Cell = oneOf(d, 0, 0, 1, 2)
		ctx = metadata.AppendToOutgoingContext(ctx, cellHeader, keyOf(call.Cell))
	}
	if r.plan.namesGroupFor(call.Method) {
		call.Group = r.lastOwner(call.Cell)
		opts = append(opts, transport.CallGroup(call.Group))
	}
	call.Began = r.elapsed()
	t := &activeStream{StreamCall: call, r: r, cancel: cancel}
	if !call.Final && d.percent(r.plan.CancelPct) {
		left := time.AfterFunc(d.between(time.Millisecond, 2*time.Second), cancel)
		defer left.Stop()
	}
	for i := range streamsDesc.Streams {
		if desc := &streamsDesc.Streams[i]; desc.StreamName == t.Method {
			t.stream, t.Err = conn.NewStream(ctx, desc, "/"+streamService+"/"+t.Method, opts...)
		}
	}
	t.Canceled = ctx.Err() != nil // NewStream may have waited for quota or for a primary
	if t.Err == nil {
		sendRNG := newRNG(r.plan.Seed, d.Uint64())
		sent := make(chan struct{})
		go func() {
			defer close(sent)
			t.sendAll(sendRNG, opensSession, stop)
		}()
		t.receiveAll(d, stop)
		t.Canceled = ctx.Err() != nil
		cancel()
		<-sent
	}
	t.finish()
}

// sendAll sends the call's requests.
func (s *activeStream) sendAll(d rng, opensSession bool, stop <-chan struct{}) {
	p := s.r.plan
	if s.Method == "Watch" {
		from := int64(0)
		if d.percent(50) {
			from = d.Int64N(100)
		}
		request := Request{ID: s.ID, Cell: s.Cell, A: from, B: 1 + d.Int64N(300)}
		if p.Keys != nil { // a cell's ledger is shorter than the shared one
			request.A = request.A / 4
			request.B = 1 + request.B/4
		}
		_ = s.stream.SendMsg(&keyedRequest{Name: text(request), Edition: keyOf(s.Cell)})
		select {
		case <-stop: // cancel, because the ledger entries that the call awaits may never be written
			s.cancel()
		case <-s.stream.Context().Done():
		}
		return
	}
	upload := Request{}
	over := false
	limit := oneOf(d, 5, 30, 100)
	if s.Final {
		limit = 5
	}
	for k, n := 0, 1+d.IntN(limit); k < n && !over; k++ {
		r := p.confine(p.request(d, fmt.Sprintf("%s.%d", s.ID, k), 0), s.Cell)
		r.Chat = s.Method == "Chat"
		if s.Method == "Upload" {
			pad := cmp.Or(r.Pad, strings.Repeat("x", d.IntN(30_000)))
			r = Request{ID: s.ID, Op: "write", Cell: r.Cell, A: r.A, Pad: pad}
			if p.Workload == "bank" { // a write would change the total balance
				r.Op = "audit"
			}
			r = p.confine(r, s.Cell)
			upload = upload.with(r)
		} else {
			s.recordSent(r, opensSession)
		}
		message := &keyedRequest{Name: text(r)}
		if k == 0 && p.Keys != nil && p.Keys.FirstMessage {
			message.Edition = keyOf(s.Cell)
		}
		if s.stream.SendMsg(message) != nil {
			return
		}
		if s.Final || d.percent(50) {
			continue
		}
		select {
		case <-time.After(d.between(p.ThinkTime/2, p.ThinkTime*3/2)):
		case <-stop:
			over = true
		case <-s.stream.Context().Done():
			return
		}
	}
	if s.Method == "Upload" {
		s.recordSent(upload, opensSession)
	}
	_ = s.stream.CloseSend()
}

// recordSent records a request just before it is sent.
func (s *activeStream) recordSent(r Request, opensSession bool) {
	s.mu.Lock()
	defer s.mu.Unlock()
	r.Pad = ""
	s.Sent = append(s.Sent, r.ID)
	s.calls = append(s.calls, Call{Worker: s.Worker, Host: s.Host, Request: r, Stable: s.Stable,
		OpensSession: opensSession, Final: s.Final, Began: s.r.elapsed()})
}

// receiveAll receives outputs, with random pauses, until the call ends.
func (s *activeStream) receiveAll(d rng, stop <-chan struct{}) {
	for {
		start := s.r.elapsed()
		h, err := receive[Output](s.stream)
		s.Ended = s.r.elapsed()
		if err != nil {
			if !errors.Is(err, io.EOF) {
				s.Err = err
			}
			return
		}
		switch {
		case h.ID == "":
			s.From = h.Index
			continue
		case len(s.Received) == 0 && s.Method != "Chat":
			s.From = h.Index - 1
		}
		out := ReceivedOutput{h, s.Ended, s.Ended == start}
		s.Received = append(s.Received, out)
		s.recordReply(out)
		if s.Method == "Upload" {
			return
		}
		if d.percent(s.r.plan.SlowRecvPct) {
			select {
			case <-time.After(d.between(time.Millisecond, oneOf(d, 100*time.Millisecond, 2*time.Second))):
			case <-stop:
			}
		}
	}
}

// recordReply completes the pending request that h answers, if there is one.
func (s *activeStream) recordReply(h ReceivedOutput) {
	s.mu.Lock()
	defer s.mu.Unlock()
	for i, c := range s.calls {
		if c.Request.ID == h.ID {
			s.calls = append(s.calls[:i:i], s.calls[i+1:]...)
			c.Ended = h.At
			c.Reply = &h.Reply
			c.Buffered = h.Buffered
			s.r.recordCall(c)
			return
		}
	}
}

// finish records the streaming call. Requests without a reply take their outcome from its status.
func (s *activeStream) finish() {
	s.Ended = s.r.elapsed()
	for _, c := range s.calls {
		c.Ended, c.Err, c.Code, c.Outcome = s.Ended, s.Err, status.Code(s.Err), outcomeOf(status.Code(s.Err))
		switch {
		case s.Err == nil:
			c.Outcome = Unexpected
		case c.Code == codes.Aborted && s.r.plan.Shards != nil:
			c.Outcome = Unknown
			c.Overrun = true
			s.r.coverage.add(streamOutmoved, 1)
		case s.r.plan.namesGroupFor(s.Method) && isInAnotherShard(s.Err): // the first row fails, so nothing commits
			c.Outcome = Rejected
			c.Overrun = true // checkRowHasMoved requires a move
		case isQuotaError(s.Err): // the stream keeps its earlier commits
			c.Outcome = Unknown
		case wasReclaimed(s.Err): // likewise
			c.Outcome = Unknown
			c.Overrun = true // checkReclaimed requires a backlog
		// A joining replica aborts the streams that it cannot resume.
		case c.Code == codes.Aborted && (s.Method == "Upload" || s.r.plan.LogReplay):
			c.Outcome = Unknown
			c.Overrun = true
		}
		s.r.recordCall(c)
	}
	s.r.mu.Lock()
	defer s.r.mu.Unlock()
	s.r.streams = append(s.r.streams, s.StreamCall)
}
