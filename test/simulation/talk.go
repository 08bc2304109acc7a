package simulation

import (
	"context"
	"errors"
	"fmt"
	"io"
	"strings"
	"sync"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/types/known/wrapperspb"

	"github.com/understudy-rpc/understudy"
	"github.com/understudy-rpc/understudy/transport"
)

// Talk is one streaming call as its caller saw it. Each request that it sent is a Call, too.
type Talk struct {
	Worker       int
	Method       string
	ID           string
	Host         string
	Stable       bool
	Last         bool // made when all faults had ended
	Began, Ended time.Duration
	Said         []string // the IDs of its requests, in the order in which they were sent
	From         int      // the place after which it hears all
	Heard        []Hearing
	Left         bool  // its caller has cancelled it, or its deadline has passed
	Err          error // nil: its handler has returned nil
}

// Hearing is a message of the handler's, and when its caller had it.
type Hearing struct {
	Heard
	At   time.Duration
	Kept bool // it was there already when its caller asked: who knows when it was accepted
}

func (t Talk) String() string {
	return fmt.Sprintf("%s %s stable=%v [%v, %v], %d said, %d heard from %d on → %v", t.Method, t.ID, t.Stable, t.Began,
		t.Ended, len(t.Said), len(t.Heard), t.From, t.Err)
}

// Code is how it has ended.
func (t Talk) Code() codes.Code { return status.Code(t.Err) }

// isOverrun says whether others have sent more at once than the caller's window has room for: it
// doesn't read, or much came together, as when a takeover has held it up.
func (t Talk) isOverrun() bool { return t.Code() == codes.ResourceExhausted && len(t.Heard) > 0 }

// talk is a Talk under way.
type talk struct {
	Talk
	r      *run
	stream grpc.ClientStream
	leave  context.CancelFunc

	mu    sync.Mutex // guards what follows
	calls []Call     // what was said, and isn't heard yet
}

// talkAlone is a worker that makes streaming calls, one after the other.
func (c *client) talkAlone(worker int, stop <-chan struct{}) {
	p := c.r.plan
	d := newDice(p.Seed, uint64(2000+worker))
	time.Sleep(time.Duration(worker)*1237*time.Microsecond + 719) // no two begin at once
	for k := 0; ; k++ {
		conn, host, called := c.current(stop)
		if conn == nil {
			return
		}
		id := fmt.Sprintf("t%d.%d", worker, k)
		t := Talk{Worker: worker, ID: id, Host: host, Stable: d.percent(p.Raise),
			Method: oneOf(d, "Chat", "Chat", "Follow", "Follow", "Upload", "Watch")}
		c.r.talk(conn, t, !called, d, stop)
		if !c.pause(p.rest(d, c.r.elapsed(), c.i, k), stop) {
			return
		}
	}
}

// talk makes one streaming call. When it is time to stop, its caller says no more.
func (r *run) talk(conn *grpc.ClientConn, about Talk, opens bool, d dice, stop <-chan struct{}) {
	deadline := r.plan.deadline(d)
	if about.Last {
		deadline = time.Minute
	}
	ctx, cancel := context.WithTimeout(r.ctx, deadline)
	defer cancel()
	var opts []grpc.CallOption
	if about.Stable {
		opts = append(opts, transport.AtLeast(understudy.Stable))
	}
	about.Stable = about.Stable || r.plan.Level == understudy.Stable
	about.Began = r.elapsed()
	t := &talk{Talk: about, r: r, leave: cancel}
	if !about.Last && d.percent(r.plan.Leave) {
		left := time.AfterFunc(d.between(time.Millisecond, 2*time.Second), cancel)
		defer left.Stop()
	}
	for i := range talksDesc.Streams {
		if desc := &talksDesc.Streams[i]; desc.StreamName == t.Method {
			t.stream, t.Err = conn.NewStream(ctx, desc, "/"+talks+"/"+t.Method, opts...)
		}
	}
	t.Left = ctx.Err() != nil // while it waited for room, or for a primary
	if t.Err == nil {
		says := newDice(r.plan.Seed, d.Uint64())
		sent := make(chan struct{})
		go func() {
			defer close(sent)
			t.says(says, opens, stop)
		}()
		t.hears(d, stop)
		t.Left = ctx.Err() != nil
		cancel()
		<-sent
	}
	t.ends()
}

// says is what the caller sends.
func (t *talk) says(d dice, opens bool, stop <-chan struct{}) {
	p := t.r.plan
	if t.Method == "Watch" {
		from := int64(0)
		if d.percent(50) {
			from = d.Int64N(100)
		}
		_ = t.stream.SendMsg(wrapperspb.String(text(Request{ID: t.ID, A: from, B: 1 + d.Int64N(300)})))
		select {
		case <-stop: // what it waits for may never come
			t.leave()
		case <-t.stream.Context().Done():
		}
		return
	}
	upload, over := Request{}, false
	most := oneOf(d, 5, 30, 100)
	if t.Last {
		most = 5
	}
	for k, n := 0, 1+d.IntN(most); k < n && !over; k++ {
		r := p.request(d, fmt.Sprintf("%s.%d", t.ID, k), 0)
		r.Said = t.Method == "Chat"
		if t.Method == "Upload" {
			r = Request{ID: t.ID, Op: "write", Cell: r.Cell, A: r.A, Pad: strings.Repeat("x", d.IntN(30_000))}
			if p.Workload == "bank" { // where money isn't made
				r.Op = "audit"
			}
			upload = upload.with(r)
		} else {
			t.adds(r, opens)
		}
		if t.stream.SendMsg(wrapperspb.String(text(r))) != nil {
			return
		}
		if t.Last || d.percent(50) {
			continue
		}
		select {
		case <-time.After(d.between(p.Pause/2, p.Pause*3/2)):
		case <-stop:
			over = true
		case <-t.stream.Context().Done():
			return
		}
	}
	if t.Method == "Upload" {
		t.adds(upload, opens)
	}
	_ = t.stream.CloseSend()
}

// adds notes a request that is being sent.
func (t *talk) adds(r Request, opens bool) {
	t.mu.Lock()
	defer t.mu.Unlock()
	r.Pad = ""
	t.Said = append(t.Said, r.ID)
	t.calls = append(t.calls, Call{Worker: t.Worker, Host: t.Host, Request: r, Stable: t.Stable, Opens: opens,
		Last: t.Last, Began: t.r.elapsed()})
}

// hears takes what comes, slowly at times, until the call has ended.
func (t *talk) hears(d dice, stop <-chan struct{}) {
	for {
		asked := t.r.elapsed()
		h, err := receive[Heard](t.stream)
		if t.Ended = t.r.elapsed(); err != nil {
			if !errors.Is(err, io.EOF) {
				t.Err = err
			}
			return
		}
		switch {
		case h.ID == "":
			t.From = h.Place
			continue
		case len(t.Heard) == 0 && t.Method != "Chat":
			t.From = h.Place - 1
		}
		heard := Hearing{h, t.Ended, t.Ended == asked}
		t.Heard = append(t.Heard, heard)
		t.replied(heard)
		if t.Method == "Upload" {
			return
		}
		if d.percent(t.r.plan.Slow) {
			select {
			case <-time.After(d.between(time.Millisecond, oneOf(d, 100*time.Millisecond, 2*time.Second))):
			case <-stop:
			}
		}
	}
}

// replied notes what came of a request of the caller's own.
func (t *talk) replied(h Hearing) {
	t.mu.Lock()
	defer t.mu.Unlock()
	for i, c := range t.calls {
		if c.Request.ID == h.ID {
			t.calls = append(t.calls[:i:i], t.calls[i+1:]...)
			c.Ended, c.Reply, c.Kept = h.At, &h.Reply, h.Kept
			t.r.called(c)
			return
		}
	}
}

// ends records the call, and that nobody knows what became of the requests that weren't heard.
func (t *talk) ends() {
	t.Ended = t.r.elapsed()
	for _, c := range t.calls {
		c.Ended, c.Err, c.Code, c.Outcome = t.Ended, t.Err, status.Code(t.Err), outcomeOf(status.Code(t.Err))
		switch {
		case t.Err == nil:
			c.Outcome = Foreign
		case t.isOverrun(), c.Code == codes.Aborted && t.Method == "Upload": // a replica joins
			c.Outcome, c.Overrun = Unknown, true
		}
		t.r.called(c)
	}
	t.r.mu.Lock()
	defer t.r.mu.Unlock()
	t.r.talks = append(t.r.talks, t.Talk)
}
