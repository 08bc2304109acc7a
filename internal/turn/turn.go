// Package turn carries a turn in the context of the handler that takes it: what a handler may
// depend on besides its state and its request (R7), and what it says besides its reply.
package turn

import (
	"context"
	crand "crypto/rand"
	"math/rand/v2"
	"strings"
	"sync"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/metadata"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/proto"

	"github.com/understudy-rpc/understudy/orderstate"
)

// Turn is one turn of one replica, or those of a streaming call, which follow one another. It is
// also the grpc.ServerTransportStream of the context, so that grpc.SetHeader and grpc.SetTrailer
// work on every replica, and are recorded.
type Turn struct {
	*Position
	position Position // which it is, but for a streaming call
	method   string
	stream   Streaming // nil: the method is unary
	guard    effectGuard

	// Outside is set before the handler has the turn; nil: nothing that it learns is ordered.
	Effects Effects
	// Group is the id of the group whose turns wait for this unary read; 0: none do.
	Group uint64

	mu              sync.Mutex // guards what follows: handlers may have goroutines
	header, trailer metadata.MD
}

// New returns the turn in which a message of a method takes its place in the order. secret is the
// group's.
func New(method string, order orderstate.OrderInfo, secret []byte) *Turn {
	t := &Turn{method: method, position: Position{secret: secret, order: order}}
	t.Position = &t.position
	return t
}

// Streaming is what the handler of a streaming method can do besides; package understudy says what.
type Streaming interface {
	ID() uint64
	Wait(until func() bool) error
	Go(f func()) (wait func())
	StreamState(m proto.Message) bool
	LastDelivered(m proto.Message) bool
	SendHeader(md metadata.MD) error
	HeaderSent() bool // the header metadata was sent
}

// NewStreaming returns the turns of a streaming call's handler: place is always the present one's.
func NewStreaming(method string, pos *Position, stream Streaming) *Turn {
	return &Turn{Position: pos, method: method, stream: stream}
}

// NewReading returns what the handler of a read-only streaming method has in the place of turns: it
// runs beside them.
func NewStreamingRead(method string, stream Streaming) *Turn {
	t := NewRead(method, orderstate.OrderInfo{})
	t.stream, t.position.wallTime = stream, true
	return t
}

// Streaming is nil in a unary method's turn.
func (t *Turn) Streaming() Streaming { return t.stream }

// NewRead returns the turn of a read-only method, which has no place of its own in the order: seen
// is of the last one that it sees. Its Rand is seeded afresh.
func NewRead(method string, seen orderstate.OrderInfo) *Turn {
	t := New(method, seen, nil)
	var seed [32]byte
	_, _ = crand.Read(seed[:]) // never fails, says its documentation
	t.position.rand = rand.New(rand.NewChaCha8(seed))
	return t
}

type key struct{}

// Context returns the context that a handler gets: it carries the turn and nothing else, is never
// cancelled, and has no deadline (R7).
func (t *Turn) Context() context.Context {
	return grpc.NewContextWithServerTransportStream(turnContext{t}, t)
}

// ReadContext returns the context that a read-only handler gets: it carries the turn, and ends as
// rpc does. No replica's state depends on a read.
func (t *Turn) ReadContext(rpc context.Context) context.Context {
	return grpc.NewContextWithServerTransportStream(readContext{turnContext{t}, rpc}, t)
}

// readCarrier is a carrier that ends.
type readContext struct {
	turnContext
	rpc context.Context
}

// Deadline implements context.Context.
func (c readContext) Deadline() (time.Time, bool) { return c.rpc.Deadline() }

// Done implements context.Context.
func (c readContext) Done() <-chan struct{} { return c.rpc.Done() }

// Err implements context.Context.
func (c readContext) Err() error { return c.rpc.Err() }

// carrier is the context that carries a turn.
type turnContext struct{ *Turn }

// Deadline implements context.Context.
func (turnContext) Deadline() (time.Time, bool) { return time.Time{}, false }

// Done implements context.Context.
func (turnContext) Done() <-chan struct{} { return nil }

// Err implements context.Context.
func (turnContext) Err() error { return nil }

// Value implements context.Context.
func (c turnContext) Value(k any) any {
	if k == (key{}) {
		return c.Turn
	}
	return nil
}

// FromContext returns the turn, nil outside of one.
func FromContext(ctx context.Context) *Turn {
	t, _ := ctx.Value(key{}).(*Turn)
	return t
}

// Method implements grpc.ServerTransportStream.
func (t *Turn) Method() string { return t.method }

// SetHeader implements grpc.ServerTransportStream: it records. What can't be sent is refused.
func (t *Turn) SetHeader(md metadata.MD) error {
	if t.stream != nil && t.stream.HeaderSent() {
		return status.Error(codes.Internal, "understudy: the header was sent already")
	}
	if err := CheckMetadata(md); err != nil {
		return err
	}
	t.mu.Lock()
	defer t.mu.Unlock()
	t.header = metadata.Join(t.header, md)
	return nil
}

// SendHeader implements grpc.ServerTransportStream: a unary method's header leaves with the reply.
func (t *Turn) SendHeader(md metadata.MD) error {
	if t.stream != nil {
		return t.stream.SendHeader(md)
	}
	return t.SetHeader(md)
}

// SetTrailer implements grpc.ServerTransportStream: it records. What can't be sent is refused.
func (t *Turn) SetTrailer(md metadata.MD) error {
	if err := CheckMetadata(md); err != nil {
		return err
	}
	t.mu.Lock()
	defer t.mu.Unlock()
	t.trailer = metadata.Join(t.trailer, md)
	return nil
}

// Metadata returns what the handler has set.
func (t *Turn) Metadata() (header, trailer metadata.MD) {
	t.mu.Lock()
	defer t.mu.Unlock()
	return t.header, t.trailer
}

// Restore makes this what the handler has set, whatever that is.
func (t *Turn) RestoreMetadata(header, trailer metadata.MD) {
	t.mu.Lock()
	defer t.mu.Unlock()
	t.header, t.trailer = header, trailer
}

// CheckMetadata refuses metadata that neither gRPC nor a snapshot can carry: it wouldn't be there
// after a failover, or take the reply with it.
func CheckMetadata(md metadata.MD) error {
	for k, vs := range md {
		if k == "" || strings.ContainsFunc(k, func(r rune) bool {
			return (r < 'a' || r > 'z') && (r < '0' || r > '9') && r != '-' && r != '_' && r != '.'
		}) {
			return status.Errorf(codes.Internal,
				"understudy: the metadata key %q has other characters than 0-9, a-z, '-', '_' and '.'", k)
		}
		for _, v := range vs {
			unprintable := func(r rune) bool { return r < ' ' || r > '~' }
			if !strings.HasSuffix(k, "-bin") && strings.ContainsFunc(v, unprintable) {
				return status.Errorf(codes.Internal,
					"understudy: the metadata value of %q isn't of printable ASCII; a key for others ends in -bin", k)
			}
		}
	}
	return nil
}
