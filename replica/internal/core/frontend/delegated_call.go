package frontend

import (
	"bytes"
	"context"
	"maps"
	"strings"
	"sync"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/metadata"
	"google.golang.org/grpc/peer"
	"google.golang.org/grpc/stats"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/encoding/protowire"

	"github.com/understudy-rpc/understudy/internal/method"
	"github.com/understudy-rpc/understudy/internal/turn"
	"github.com/understudy-rpc/understudy/internal/wire"
	"github.com/understudy-rpc/understudy/replica/internal/core/executor"
	"github.com/understudy-rpc/understudy/replica/internal/forward"
)

var (
	// The entry replica has skipped the interceptors, so executing the call would bypass them.
	errNotReadOnly = status.Error(codes.Unavailable,
		"understudy: the method is read-only at the entry replica, but not at the primary; complete the upgrade")

	errUnknownInterceptors = status.Error(codes.Unavailable, "understudy: the primary cannot run its interceptors "+
		"for a forwarded read; pass the same *grpc.Server to Registrar and Serve on every replica")

	// The entry replica repeats the read in the other way; see stock_read_fallback.go. A stock
	// client receives this error only if its stream has already begun.
	errInterceptorsDiffer = status.Error(codes.Unavailable, "understudy: only one of the entry replica and the "+
		"primary has server interceptors; repeat the call")

	errMalformedOutput = status.Error(codes.Internal, "understudy: malformed message in a forwarded stream")
)

// A delegatedCall is one attempt of a stock client's call, which the primary serves as if that
// client had connected to it. An entry replica delegates the calls whose handlers need the client's
// context: reads (stock_read.go), and writes with an ordinary handler (stock_write.go).
//
// It is also the context of the interceptors and the handler, with the client's metadata and peer.
//
// The client has connected to the entry replica, which forwards the call to the primary's peer
// port, which has a Server of its own.
type delegatedCall struct {
	context.Context
	method     *executor.Method
	unverified bool // see forward.Reader

	client *peer.Peer
	stats  []stats.Handler // those that have tagged the context
	began  time.Time

	response response // of a unary call

	// These are for a write.
	marks      retryMarks
	prepare    sync.Once // sets the two fields below
	caller     metadata.MD
	prepareErr error
}

type delegatedCallKey struct{}

// isDelegated reports whether ctx belongs to a call that the peer listener has admitted. Such a
// call passes the client port's chain only for the user's interceptors, and must not be admitted
// again there.
func isDelegated(ctx context.Context) bool { return ctx.Value(delegatedCallKey{}) != nil }

// decodeReader decodes the values of forward.ReaderKey. There is none if the entry replica's
// release takes a read-only method for a write. It has then run the interceptors itself.
func decodeReader(encoded []string) (reader forward.Reader, err error) {
	if len(encoded) == 0 {
		return reader, nil
	}
	if reader, err = forward.DecodeReader(encoded[0]); err != nil {
		return reader, errHeader(err)
	}
	return reader, nil
}

// beginDelegated runs at the primary when an entry replica delegates a stock client's call. It
// returns a context with that client's metadata and peer, which ends with rpc. reader is the entry
// replica's description of the client. The caller must serve the call through Server.runDelegated.
//
// Normally the call is unverified: the entry replica has left the interceptors to the primary.
// beginDelegated refuses the call if the two replicas disagree on that, as they can during an
// upgrade.
func (s *Server) beginDelegated(
	rpc context.Context, m *executor.Method, reader forward.Reader,
) (*delegatedCall, error) {
	// The interceptors to run are those of the client port, s.public. This replica may have been
	// unable to find them in its gRPC server.
	if reader.Unverified && !s.public.knowsInterceptors.Load() {
		return nil, errUnknownInterceptors
	}

	// The entry replica has interceptors, but this one has none, so the call would bypass their
	// checks.
	hasInterceptors := s.public.hasUserInterceptors(m)
	if reader.NeedsInterceptors && !hasInterceptors {
		return nil, errInterceptorsDiffer
	}

	// The entry replica has left it to this one to identify the caller of a write. Without a
	// Principal function, this replica would take all callers for one, who could then share an
	// idempotency key.
	if reader.IsWrite && reader.Unverified && s.public.config.Principal == nil {
		return nil, errInterceptorsDiffer
	}

	// The entry replica has run the interceptors, expecting a primary without any. This replica's
	// handler may need their context values, which were not forwarded.
	if reader.LacksValues && hasInterceptors {
		return nil, errInterceptorsDiffer
	}

	// The marks say whether a write is a retry, is from a task, or requires an idempotency key.
	// Read them now, before delegatedMetadata or an interceptor removes their keys.
	marks := retryMarksOf(func(key string) []string { return reader.Metadata[key] })
	client := s.peers.Decode(reader.Peer)
	ctx := peer.NewContext(metadata.NewIncomingContext(rpc, delegatedMetadata(rpc, reader.Metadata)), client)
	return &delegatedCall{Context: ctx, method: m, unverified: reader.Unverified, client: client, marks: marks}, nil
}

// delegatedMetadata returns the incoming metadata of a delegated call. That is what the stock
// client has sent, without the library's keys, plus the routing keys that the entry replica has put
// on rpc. It does not modify sent, which the entry replica may be encoding for another attempt.
func delegatedMetadata(rpc context.Context, sent metadata.MD) metadata.MD {
	// The library trusts its own keys, so the client must not choose them. Two grant nothing and
	// may stay: GroupKey selects a group, and CallIDKey identifies a call.
	isTrusted := func(key string, _ []string) bool {
		return strings.HasPrefix(key, "understudy-") && key != wire.GroupKey && key != wire.CallIDKey
	}

	// Copy sent only if there is a key to remove.
	md := sent
	for key, values := range sent {
		if isTrusted(key, values) {
			md = maps.Clone(sent)
			maps.DeleteFunc(md, isTrusted)
			break
		}
	}

	// withValues copies md if it sets a key. FirstMessageEntry has the row key that the entry
	// replica has found in a stream's first message.
	md = withValues(md, wire.GroupKey, metadata.ValueFromIncomingContext(rpc, wire.GroupKey)...)
	streamKey := metadata.ValueFromIncomingContext(rpc, method.FirstMessageEntry)
	return withValues(md, method.FirstMessageEntry, streamKey...)
}

// runDelegated calls serve, and reports the call to the stats handlers. A panic in either fails
// only this call.
func (s *Server) runDelegated(d *delegatedCall, serve func() error) error {
	return s.protect(d.method, func() error {
		// The stats handlers are those of the client port. protect converts a panic to an error.
		// The inner one lets them see the end of a call that has panicked.
		d.tag(s.public.transport.Stats, d.client)
		err := s.protect(d.method, serve)
		d.end(err)
		return err
	})
}

// tag lets the stats handlers add their context values, such as a span. They receive only the
// beginning and the end of the call, because the entry replica reports its messages.
func (d *delegatedCall) tag(handlers []stats.Handler, client *peer.Peer) {
	if len(handlers) == 0 {
		return
	}
	d.stats = handlers
	d.began = time.Now()

	for _, h := range handlers {
		d.Context = h.TagConn(d.Context, &stats.ConnTagInfo{RemoteAddr: client.Addr, LocalAddr: client.LocalAddr})
	}
	for _, h := range handlers {
		d.Context = h.TagRPC(d.Context, &stats.RPCTagInfo{FullMethodName: d.method.Name})
	}

	md, _ := metadata.FromIncomingContext(d.Context)
	for _, h := range handlers {
		h.HandleRPC(d.Context, &stats.InHeader{FullMethod: d.method.Name, Header: md,
			RemoteAddr: client.Addr, LocalAddr: client.LocalAddr})
		h.HandleRPC(d.Context, &stats.Begin{BeginTime: d.began,
			IsClientStream: d.method.ClientStreams, IsServerStream: d.method.ServerStreams})
	}
}

// end reports the result to the stats handlers.
func (d *delegatedCall) end(err error) {
	for _, h := range d.stats {
		h.HandleRPC(d.Context, &stats.End{BeginTime: d.began, EndTime: time.Now(), Error: err})
	}
}

// Value implements context.Context.
func (d *delegatedCall) Value(key any) any {
	if key == (delegatedCallKey{}) {
		return d
	}
	if !turn.IsStreamKey(key) {
		return d.Context.Value(key)
	}

	// gRPC looks up the call's stream with this key, as in grpc.SetHeader. The wrapper makes
	// grpc.SetSendCompressor fail, which would otherwise act on the connection between the
	// replicas, and not on the client's. A unary call collects its metadata in d.response.
	if d.method.IsStreaming() {
		return struct{ grpc.ServerTransportStream }{grpc.ServerTransportStreamFromContext(d.Context)}
	}
	return namedResponse{&d.response, d.method.Name}
}

// namedResponse is a grpc.ServerTransportStream.
type namedResponse struct {
	*response
	method string
}

func (r namedResponse) Method() string { return r.method }

// serveDelegated serves an admitted attempt of a delegated unary call. It runs the handler with the
// stock client's context, and sends the handler's header and trailer to the entry replica.
func (s *Server) serveDelegated(
	rpc context.Context, c *call, req any, info *grpc.UnaryServerInfo,
) (reply any, err error) {
	reader, err := c.reader()
	if err != nil {
		return nil, err
	}

	// During an upgrade, the replicas may disagree on whether the method is read-only. An entry
	// replica that takes a write for a read would repeat it freely. So serve only a call that was
	// sent as a read, without a sequence number (isReadOnly), or that both take for a write.
	bothTakeItForWrite := reader.IsWrite && !c.invocation.Method.ReadOnly
	if !c.isReadOnly() && !bothTakeItForWrite {
		return nil, errNotReadOnly
	}
	d, err := s.beginDelegated(rpc, c.invocation.Method, reader)
	if err != nil {
		return nil, err
	}

	err = s.runDelegated(d, func() (err error) {
		reply, err = s.interceptDelegated(d, c, req, info)
		return err
	})

	if err != nil { // a stats handler may have panicked after the handler had replied
		reply = nil
	}

	// The handler and the interceptors have set their metadata on d.response; see Value.
	// forwardMetadata fails if that metadata would break the RPC between the replicas.
	header, trailer := d.response.take()
	if err := forwardMetadata(rpc, header, trailer); err != nil {
		return nil, err
	}
	return reply, err
}

// interceptDelegated passes a unary call to turn, through the interceptors if it is unverified.
// They are those of the client port, s.public; onlyInterceptor means that the user has installed
// none.
func (s *Server) interceptDelegated(d *delegatedCall, c *call, req any, info *grpc.UnaryServerInfo) (any, error) {
	if !d.unverified || s.public.onlyInterceptor.Load() {
		return d.turn(d, s, c, req) // d is also the call's context
	}

	// The flag makes the call check that the interceptors have not changed its request.
	// protectGoroutine lets a panic pass to them, unless one has called the handler on another
	// goroutine, where it would crash the process.
	c.setFlag(intercepted)
	return s.public.unaryChain(d, req, info, func(ctx context.Context, req any) (reply any, err error) {
		err = protectGoroutine(s.app, d.method, func() (err error) {
			reply, err = d.turn(ctx, s, c, req)
			return err
		})
		return reply, err
	})
}

// turn is the innermost link of a unary call's chain. s serves the peer port. If the
// call is unverified, the interceptors have run here and not at the entry replica, so only ctx
// identifies the caller. Of the entry replica's metadata, the handler then gets only wire.GroupKey,
// which names the addressed group and grants nothing.
func (d *delegatedCall) turn(ctx context.Context, s *Server, c *call, req any) (any, error) {
	i := c.invocation // a copy, because an interceptor may call its handler on several goroutines
	i.IsIntercepted = c.flags.Load()&intercepted != 0

	// Give the handler its caller's metadata, without the encoded forward.Reader.
	if d.unverified {
		_, caller, err := s.public.config.identify(ctx)
		if err != nil {
			return nil, err
		}
		i.Caller = withValues(caller, wire.GroupKey, i.Caller[wire.GroupKey]...)
	} else {
		i.Caller = maps.Clone(i.Caller)
		delete(i.Caller, forward.ReaderKey)
	}

	// turnAs executes the call with i in place of c.invocation. A write first needs its log message
	// rebuilt with that caller.
	if c.isReadOnly() {
		return c.turnAs(ctx, req, &i)
	}
	return d.turnAsWrite(ctx, s, c, req, &i)
}

// serveForwardedStream serves an RPC of a forwarded streaming call that has been admitted. Only a
// call that the entry replica takes for a read has forward.ReaderKey. If it is unverified,
// executing it as a write could bypass the interceptors.
//
// serveStream runs the method's handler, and ignores its first argument, the service.
func (s *Server) serveForwardedStream(_ any, admitted grpc.ServerStream) (err error) {
	c := admitted.(*serverStream)
	m := c.method
	rpc := c.ServerStream.Context()
	encoded := metadata.ValueFromIncomingContext(rpc, forward.ReaderKey)
	if !m.ReadOnly {
		if len(encoded) > 0 {
			return errNotReadOnly
		}
		return serveStream(nil, c)
	}

	reader, err := decodeReader(encoded)
	if err != nil {
		return err
	}
	if c.delegated, err = s.beginDelegated(rpc, m, reader); err != nil {
		return err
	}
	if !c.delegated.unverified {
		// The entry replica has run the interceptors.
		return s.runDelegated(c.delegated, func() error { return serveStream(nil, c) })
	}

	// Run the client port's interceptors. One may call its handler on another goroutine, so the
	// handler must recover its own panics.
	handler := func(_ any, chain grpc.ServerStream) error {
		return s.protect(m, func() error { return serveStream(nil, chain) })
	}
	info := &grpc.StreamServerInfo{FullMethod: m.Name, IsClientStream: m.ClientStreams, IsServerStream: m.ServerStreams}
	return s.runDelegated(c.delegated, func() error { return s.public.streamChain(m.Service(), c, info, handler) })
}

// interceptsForEntry reports whether this replica runs the interceptors of a stock client's stream.
func (c *serverStream) interceptsForEntry() bool { return c.delegated != nil && c.delegated.unverified }

// identify returns the metadata for the handler, which includes the caller's principal. ctx is the
// context after the interceptors.
func (c *serverStream) identify(ctx context.Context) (metadata.MD, error) {
	config := &c.server.config
	switch {
	case c.interceptsForEntry():
		config = &c.server.public.config
	case config.forwarded: // the entry replica has named the principal
		ctx = c.ServerStream.Context()
	}
	_, caller, err := config.identify(ctx)
	return caller, err
}

// A stock output is a message of a stream whose interceptors the primary runs for an entry replica.
// It has the response that they have sent and, if they have changed it, the handler's original. The
// client receives only the former. The stream resumes from the latter, so a filter may remove the
// position.
const (
	sentField     protowire.Number = 1
	originalField protowire.Number = 2
)

// joinStockOutput encodes a stock output.
func joinStockOutput(sent, original []byte) []byte {
	b := make([]byte, 0, protowire.SizeTag(sentField)+protowire.SizeBytes(len(sent)))
	b = protowire.AppendBytes(protowire.AppendTag(b, sentField, protowire.BytesType), sent)
	if bytes.Equal(sent, original) {
		return b
	}
	return protowire.AppendBytes(protowire.AppendTag(b, originalField, protowire.BytesType), original)
}

// splitStockOutput is the inverse of joinStockOutput.
func splitStockOutput(b []byte) (sent, original []byte, err error) {
	sent, b, err = consumeField(b, sentField)
	if err != nil || len(b) == 0 {
		return sent, sent, err
	}
	original, _, err = consumeField(b, originalField)
	return sent, original, err
}

func consumeField(b []byte, want protowire.Number) (value, rest []byte, err error) {
	number, kind, tagSize := protowire.ConsumeTag(b)
	if tagSize < 0 || number != want || kind != protowire.BytesType {
		return nil, nil, errMalformedOutput
	}
	value, size := protowire.ConsumeBytes(b[tagSize:])
	if size < 0 {
		return nil, nil, errMalformedOutput
	}
	return value, b[tagSize+size:], nil
}
