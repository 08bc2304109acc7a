package executor

import (
	"context"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/metadata"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/proto"

	"github.com/understudy-rpc/understudy/internal/turn"
	"github.com/understudy-rpc/understudy/internal/wire"
	"github.com/understudy-rpc/understudy/orderstate"
	pb "github.com/understudy-rpc/understudy/proto/understudy/v1"
)

// Stream is a streaming call at this replica, with its handler. Every replica has one, in the same
// state at the same place of the order; at the primary, somebody sends what it says.
//
// All but what is in out belongs to who has the turn.
type Stream struct {
	ID     orderstate.MessageID // of its opening
	Method *Method

	stage    *stage
	openedAt orderstate.OrderNum
	caller   metadata.MD // what the handler may read of it
	turn     *turn.Turn
	ctx      context.Context
	cancel   context.CancelCauseFunc

	in      inbox
	request []queued // of a method without a client's stream: its only message, which is received first
	out     outbox
	isNews  bool         // who sends is to be woken at the turn's end
	broken  error        // a status: the handler is to end, or has
	threads []*coroutine // of the handler, those that are over among them
	writers []*coroutine // that wait for the caller to take what was said
	again   reentry

	cleaning bool // the guard was consulted about the handler's cleanup
}

// reentry is what lets a replica that joins enter a handler again.
type reentry struct {
	local    proto.Message // of understudy.Local; nil: the handler can't be entered again
	restored []byte        // what local is to have
	of       string        // the type that restored is of
	another  string        // the type of local, which is another one
	enters   bool          // the handler goes to where it waited on another replica
	strays   bool          // it has done more on its way
	passes   bool          // the handler's own goroutine waited for something else than a condition
}

// stage is where the handlers of streaming calls run.
type stage struct {
	coroutines
	app     *App
	digests *Digests
	outside *outside
	place   turn.Place // the present turn's
	news    []*Stream  // that have something new to send
	unwinds bool       // the state is of no use any more, so nothing is done outside (S16)

	guard     Guard
	skippedAt int64 // the recorded time of the last turn that skipped a cleanup; 0 if none did
}

func newStage(app *App, d *Digests, out *outside) *stage {
	sg := &stage{app: app, digests: d, outside: out, guard: noGuard{}, coroutines: coroutines{
		turns: &app.turns, numbered: app.test.Strays != nil,
	}}
	sg.settled, out.threads, sg.acted = sg.settles, &sg.coroutines, out.settles
	return sg
}

// settles lets the handlers go on, and wakes those who send what was said. It runs user code.
func (sg *stage) settles() {
	sg.settle()
	sg.guard.Leave()
	for i, st := range sg.news {
		st.isNews, sg.news[i] = false, nil
		if s := st.out.who(); s != nil {
			s.Wake()
		}
	}
	sg.news = sg.news[:0]
}

func (st *Stream) method() *string { return &st.Method.Name }
func (st *Stream) isBroken() bool  { return st.broken != nil }

// tells notes that there is something new to send.
func (st *Stream) tells() {
	if !st.isNews {
		st.isNews, st.stage.news = true, append(st.stage.news, st)
	}
}

// takes takes a message of the caller's, after the opening. What can't be of a source that keeps
// the protocol ends the call, at the same place on every replica.
func (st *Stream) takes(in *wire.Input, o orderstate.OrderInfo, message []byte) {
	ok, room := st.out.comes(in, o.OrderNum)
	if room {
		st.stage.resumes(st.writers...)
		st.writers = nil
	}
	switch {
	case st.broken != nil: // nobody receives it
	case !ok:
		st.breaks(errSkips)
	case in.Part == pb.Part_PART_CREDIT:
	case st.in.closed:
		st.breaks(errAfterLast)
	case in.Part == pb.Part_PART_CLOSE:
		st.in.closed = true
		st.arrived()
	case !st.in.fits(message):
		st.breaks(errPushes)
	case without(ruleQueue) && st.in.reader == nil: // nobody waits for it
	default:
		st.in.put(in.Number, message)
		st.arrived()
	}
}

var (
	errSkips = status.Error(codes.InvalidArgument,
		"understudy: the caller has left out a message, or takes what was never sent")
	errAfterLast = status.Error(codes.InvalidArgument, "understudy: the caller has sent a message after its last")
	errPushes    = status.Error(codes.ResourceExhausted,
		"understudy: the caller sends more than its window before the handler has received it")
	errUnread = status.Error(codes.ResourceExhausted,
		"understudy: the client doesn't take what others have sent it")
	errOver = status.Error(codes.Unavailable, "understudy: the streaming call has ended")
)

// arrived lets the coroutine go on that receives.
func (st *Stream) arrived() {
	if c := st.in.reader; c != nil {
		st.in.reader = nil
		st.stage.resumes(c)
	}
}

// breaks ends the call with an error, which its handler is told by whatever it waits for, or calls
// next, and its caller whatever the handler makes of that.
func (st *Stream) breaks(why error) {
	if st.broken != nil {
		return
	}
	st.broken = why
	st.cancel(why)
	st.arrived()
	st.stage.resumes(st.writers...)
	st.writers = nil
	st.in.close()
}

// says is an output of the present turn.
func (st *Stream) says() Output {
	place := &st.stage.place
	return Output{OrderNum: max(place.OrderNum(), st.stage.outside.last), Foreign: place.Session() != st.ID.Session}
}

// heads says the header metadata that the handler has set, unless it was said.
func (st *Stream) heads(asked bool) {
	if st.out.isHeaded() {
		return
	}
	header, _ := st.turn.Metadata()
	st.out.head(header, asked, st.says())
}

// Attach makes s the one who sends what the call says, and returns who did before; nil: nobody. It
// says false if one with a higher number has come before.
func (st *Stream) Attach(s Sender, number uint64) (before Sender, ok bool) {
	return st.out.attach(s, number)
}

// Detach takes that back, unless another one sends by now.
func (st *Stream) Detach(s Sender) { st.out.detach(s) }

// Next is what the call says after an output, to who sends it; if that was all, how far the call
// has come. It says false to who doesn't send it any more.
func (st *Stream) Next(to Sender, after uint64) (o Output, mine bool) { return st.out.next(to, after) }
