package differential

import (
	"context"
	"fmt"
	"hash/crc32"
	"net"
	"slices"
	"sync"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/metadata"
	"google.golang.org/grpc/peer"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/proto"
)

// generatedInterceptor stands for Script.Program in Script.ServerInterceptors.
const generatedInterceptor = "program"

// A Program is a generated server interceptor. Some of its actions take notes of what it sees, and
// others show those notes to the client, or to a read-only or ordinary handler. A run on anything
// but the real call thus becomes a difference.
type Program struct {
	Before, After []Action `json:",omitempty"` // the handler
}

// An Action is one instruction of a Program.
type Action string

// The actions before the handler.
const (
	NoteCaller    Action = "note caller"    // its host, token and method
	NoteRequests  Action = "note requests"  // as they pass
	NoteResponses Action = "note responses" // likewise
	ReadFirst     Action = "read first"     // receives the request of a download, and keeps it for the handler
	AddValue      Action = "add value"      // puts the notes, including later ones, into the context
	ShowInHeader  Action = "show in header"
	Authorize     Action = "authorize" // rejects a bad token, with the notes in the error
	AnswerRead    Action = "answer"    // answers a unary read instead of the handler, as a cache does
)

// The actions after the handler. ShowInTrailer may also precede it.
const (
	ShowInTrailer Action = "show in trailer"
	ReplaceError  Action = "replace error" // of the handler, by one with the notes
)

var (
	actionsBefore = []Action{
		NoteCaller, NoteRequests, NoteResponses, ReadFirst, AddValue, ShowInHeader, ShowInTrailer, Authorize,
	}
	actionsAfter = []Action{ShowInTrailer, ReplaceError}
)

// drawProgram adds a program, with those of its actions that keep the script valid.
func (g *generator) drawProgram() {
	g.maybe(20, func(s *Script) {
		at := g.IntN(len(s.ServerInterceptors) + 1)
		s.ServerInterceptors = slices.Insert(s.ServerInterceptors, at, generatedInterceptor)
	})
	if !g.script.has(generatedInterceptor) {
		return
	}

	g.maybe(15, func(s *Script) { s.OuterServer = true })
	for _, i := range g.Perm(len(actionsBefore)) {
		g.maybe(55, func(s *Script) { s.Program.Before = append(s.Program.Before, actionsBefore[i]) })
	}
	g.maybe(10, func(s *Script) { s.Program.Before = append(s.Program.Before, AnswerRead) })
	for _, a := range actionsAfter {
		g.maybe(60, func(s *Script) { s.Program.After = append(s.Program.After, a) })
	}
	if g.script.performs(Authorize) {
		g.maybe(15, func(s *Script) { s.Calls[0].BadToken = true })
	}
}

// performs reports whether s has a program that performs a before the handler.
func (s Script) performs(a Action) bool {
	return s.has(generatedInterceptor) && slices.Contains(s.Program.Before, a)
}

// definesProgram reports whether the script determines what its program does with c.
func (s Script) definesProgram(c Call) bool {
	notesRequestStream := s.performs(NoteRequests) && c.Kind.clientStreams()
	notesResponseStream := s.performs(NoteResponses) && c.Kind != Unary
	switch {
	case s.performs(AnswerRead) && s.isOutermost(generatedInterceptor): // see outerAnswer
		return false
	case s.Kill > 0: // see attempts
		return !notesRequestStream && !notesResponseStream
	case notesRequestStream && c.Class == Ordered: // see readAhead
		return hasOp(c.Handler, Drain)
	}
	return true
}

// notes is what a program has seen of one call. It is safe for concurrent use.
type notes struct {
	mu                  sync.Mutex // guards the fields below
	caller              string
	requests, responses uint32 // checksums
}

type notesKey struct{}

// add adds a message to one of the checksums of n.
func (n *notes) add(sum *uint32, v any) {
	m, _ := v.(*message)
	n.mu.Lock()
	defer n.mu.Unlock()
	*sum = crc32.Update(*sum, crc32.IEEETable, []byte(describe(m)))
}

func (n *notes) addCaller(ctx context.Context) {
	var host string
	if p, ok := peer.FromContext(ctx); ok {
		host, _, _ = net.SplitHostPort(p.Addr.String()) // an error leaves it empty, which is a difference
	}
	method, _ := grpc.Method(ctx)

	n.mu.Lock()
	defer n.mu.Unlock()
	n.caller = fmt.Sprint(host, metadata.ValueFromIncomingContext(ctx, tokenHeader), method)
}

// inputs describes the notes without the responses, which another goroutine may be sending.
func (n *notes) inputs() string {
	n.mu.Lock()
	defer n.mu.Unlock()
	return fmt.Sprintf("%s %x", n.caller, n.requests)
}

func (n *notes) String() string {
	n.mu.Lock()
	defer n.mu.Unlock()
	return fmt.Sprintf("%s %x %x", n.caller, n.requests, n.responses)
}

// recordNotes records the context value of a program. See replicatedContext.
func (h *handler) recordNotes() {
	if n, ok := h.ctx.Value(notesKey{}).(*notes); ok && h.call.Class.hasContextOfRPC() {
		h.record("notes " + n.inputs())
	}
}

// A programRun is one run of a program.
type programRun struct {
	notes
	ctx     context.Context
	call    Call
	request any               // nil for a stream
	stream  grpc.ServerStream // for the handler; nil for a unary call
}

// programInterceptor returns the interceptors that run s.Program.
func (s Script) programInterceptor() serverInterceptor {
	calls := map[string]Call{}
	for i, c := range s.Calls {
		calls[fullMethod(c, i)] = c
	}

	unary := func(ctx context.Context, request any, info *grpc.UnaryServerInfo, next grpc.UnaryHandler) (any, error) {
		r := &programRun{ctx: ctx, call: calls[info.FullMethod], request: request}
		if err := r.begin(s.Program); err != nil {
			return nil, err
		}
		if s.performs(AnswerRead) && r.call.Class == ReadOnly {
			return &message{Key: r.String()}, nil
		}

		reply, err := next(r.ctx, request)
		if err == nil && s.performs(NoteResponses) {
			r.add(&r.responses, reply)
		}
		return reply, r.finish(s.Program, err)
	}
	stream := func(srv any, ss grpc.ServerStream, info *grpc.StreamServerInfo, next grpc.StreamHandler) error {
		r := &programRun{ctx: ss.Context(), call: calls[info.FullMethod], stream: ss}
		if err := r.begin(s.Program); err != nil {
			return err
		}
		return r.finish(s.Program, next(srv, r.stream))
	}
	return serverInterceptor{unary, stream}
}

// begin performs the actions before the handler, up to the first that fails.
func (r *programRun) begin(p Program) error {
	for _, a := range p.Before {
		if err := r.perform(a); err != nil {
			return err
		}
	}
	return nil
}

func (r *programRun) perform(a Action) error {
	switch a {
	case NoteCaller:
		r.addCaller(r.ctx)
	case NoteRequests:
		if r.stream == nil {
			r.add(&r.requests, r.request)
		}
		r.wrap(&programStream{action: a})
	case NoteResponses:
		r.wrap(&programStream{action: a})
	case ReadFirst:
		if r.call.Kind == Download {
			return r.readFirst()
		}
	case AddValue:
		r.ctx = context.WithValue(r.ctx, notesKey{}, &r.notes)
		r.wrap(&programStream{action: a})
	case ShowInHeader:
		return grpc.SetHeader(r.ctx, metadata.Pairs("x-notes", r.String()))
	case ShowInTrailer:
		return grpc.SetTrailer(r.ctx, metadata.Pairs("x-notes", r.String()))
	case Authorize:
		if _, err := authenticate(r.ctx); err != nil {
			return status.Error(codes.PermissionDenied, scriptPrefix+r.String())
		}
	}
	return nil
}

func (r *programRun) readFirst() error {
	first := new(message)
	if err := r.stream.RecvMsg(first); err != nil {
		return err
	}
	r.add(&r.requests, first)
	r.wrap(&programStream{action: ReadFirst, first: first})
	return nil
}

// finish performs the actions after a handler that has returned err, and returns the call's error.
func (r *programRun) finish(p Program, err error) error {
	for _, a := range p.After {
		if a == ShowInTrailer {
			_ = r.perform(a) // it fails if the call has already ended
		}
		if a == ReplaceError && err != nil && isFromScript(err) {
			err = status.Error(codes.OutOfRange, scriptPrefix+r.String())
		}
	}
	return err
}

// wrap puts s between the stream and the handler, unless the call is unary.
func (r *programRun) wrap(s *programStream) {
	if r.stream != nil {
		s.ServerStream = r.stream
		s.run = r
		r.stream = s
	}
}

// A programStream is the wrapper that one action puts around a stream.
type programStream struct {
	grpc.ServerStream
	run    *programRun
	action Action
	first  *message // from ReadFirst, until the handler has received it
}

func (s *programStream) Context() context.Context { return s.run.ctx }

func (s *programStream) RecvMsg(v any) error {
	if m, ok := v.(*message); ok && s.first != nil {
		proto.Merge(m, s.first)
		s.first = nil
		return nil
	}
	err := s.ServerStream.RecvMsg(v)
	if err == nil && s.action == NoteRequests {
		s.run.add(&s.run.requests, v)
	}
	return err
}

func (s *programStream) SendMsg(v any) error {
	if s.action == NoteResponses {
		s.run.add(&s.run.responses, v)
	}
	return s.ServerStream.SendMsg(v)
}
