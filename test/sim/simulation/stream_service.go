package simulation

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"strconv"
	"strings"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/metadata"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/types/known/wrapperspb"

	"github.com/understudy-rpc/understudy"
	"github.com/understudy-rpc/understudy/internal/slot"
	"github.com/understudy-rpc/understudy/internal/testutil/testservice"
	"github.com/understudy-rpc/understudy/internal/turn"
)

// The streaming methods use the same ledger as the unary ones.
//
//	Chat    bidirectional: each message is a request, whose result is sent to all members
//	Follow  bidirectional: the handler streams the ledger while a goroutine receives requests
//	Upload  client streaming: the messages form one request, executed at the end
//	Watch   server streaming: existing and future ledger entries from a given index
//
// All handlers except Upload keep their position in understudy.StreamState, so that a joining
// replica can resume them. ResumeWrongly belongs to Loads.

// Output is a ledger entry sent by a stream handler. The first Output of a Chat has no ID; the
// member receives all chat entries after its Index.
type Output struct {
	ID string
	Reply
}

func newOutput(index int, e Entry) Output {
	return Output{e.Request.ID, e.reply(index)}
}

const streamService = "simulation.Streams"

// streamsDesc is a separate service, so that groups without streaming methods are tested too.
var streamsDesc = testservice.Describe(streamService,
	orderedStream("Chat", true, true, (*Service).chat),
	orderedStream("Follow", true, true, (*Service).follow),
	orderedStream("Upload", true, false, (*Service).upload),
	orderedStream("Watch", false, true, (*Service).watch),
	orderedStream("ResumeWrongly", true, true, (*Service).resumeWrongly))

func orderedStream(name string, client, server bool, f func(*Service, grpc.ServerStream) error) testservice.Method {
	return testservice.Streaming[any, *keyedRequest, *wrapperspb.StringValue](name, client, server, trackHandler(f))
}

// trackHandler records f in Service.open while it runs, so that leaked handlers are detected.
func trackHandler(f func(*Service, grpc.ServerStream) error) grpc.StreamHandler {
	return func(srv any, stream grpc.ServerStream) error {
		s := srv.(*Service)
		id := understudy.StreamID(stream.Context())
		s.mu.Lock()
		s.open[id] = true
		s.mu.Unlock()
		defer func() {
			s.mu.Lock()
			defer s.mu.Unlock()
			delete(s.open, id)
		}()
		return f(s, stream)
	}
}

// handlers returns the number of running stream handlers.
func (s *Service) handlers() int {
	s.mu.Lock()
	defer s.mu.Unlock()
	return len(s.open)
}

// execute applies a request from a stream and returns its output.
func (s *Service) execute(ctx context.Context, r Request) Output {
	e := Entry{Request: r, Now: understudy.Now(ctx).UnixMicro(), Rand: understudy.Rand(ctx).Int64()}
	e.OrderNum = uint64(turn.FromContext(ctx).OrderNum())
	e.Request.Pad = ""
	if s.keys != nil {
		e.Result = s.applyToRows(ctx, r)
		s.shuffle(newRNG(s.process, e.OrderNum))
		return newOutput(s.appendToRows(ctx, e), e)
	}
	if r.Op == "move" {
		e.Move = s.nested.move(ctx, r)
	}
	s.mu.Lock()
	defer s.mu.Unlock()
	s.Cells, e.Result = s.Cells.Apply(e.Request)
	s.Ledger = append(s.Ledger, e)
	return newOutput(len(s.Ledger), e)
}

// streamCell returns the key of a client stream, or 0 without tables.
func streamCell(ctx context.Context) int {
	cell, _ := strconv.Atoi(slot.Root(strings.Join(metadata.ValueFromIncomingContext(ctx, cellHeader), "")))
	return cell
}

// chat executes requests, while a goroutine sends the results of all members with the same cell.
// It receives a request only after the previous result has been sent, so a caller that does not
// read fills both windows.
func (s *Service) chat(stream grpc.ServerStream) error {
	ctx := stream.Context()
	local := new(wrapperspb.StringValue)
	id := understudy.StreamID(ctx)
	cell := streamCell(ctx)
	var at struct{ Sent, Own int } // the ledger indexes of the last output and of the last own request
	if understudy.StreamState(ctx, local) {
		s.coverage.add(handlerResumed, 1)
		if err := json.Unmarshal([]byte(local.Value), &at); err != nil {
			return err
		}
	} else {
		at.Sent = s.length(ctx, cell)
		first := text(Output{Reply: Reply{Index: at.Sent}})
		_ = stream.SendMsg(wrapperspb.String(padOutput(first))) // the window is empty, and receive returns any error
	}
	understudy.Go(ctx, func(ctx context.Context) {
		ready := func() bool { return s.length(ctx, cell) > at.Sent }
		for ready() || understudy.Wait(ctx, 0, ready) == nil {
			if e := s.entry(ctx, cell, at.Sent); e.Request.Chat {
				if stream.SendMsg(wrapperspb.String(padOutput(text(newOutput(at.Sent+1, e))))) != nil {
					return
				}
			}
			at.Sent++
			local.Value = text(at)
		}
	})
	for {
		local.Value = text(at)
		if at.Sent < at.Own {
			_ = understudy.Wait(ctx, 0, func() bool { return at.Sent >= at.Own }) // receive returns the error too
		}
		r, err := receive[Request](stream)
		if errors.Is(err, io.EOF) {
			return nil
		}
		if err != nil {
			// Streams of different shards can have the same ID.
			r = Request{ID: fmt.Sprint(goneID, id, "@", understudy.Now(ctx).UnixMicro()), Op: "read", Cell: cell,
				Chat: true}
		}
		at.Own = s.execute(ctx, r).Index
		if err != nil {
			return err
		}
	}
}

// goneID prefixes the ID of the entry that a chat handler adds when its caller has left.
const goneID = "gone"

// follow streams new ledger entries. It returns once the caller has closed its side and all entries
// have been sent.
func (s *Service) follow(stream grpc.ServerStream) error {
	ctx := stream.Context()
	local := new(wrapperspb.StringValue)
	cell := streamCell(ctx)
	at := Request{A: int64(s.length(ctx, cell))} // A is the next index to send; B is set when the input ends
	if understudy.StreamState(ctx, local) {
		s.coverage.add(handlerResumed, 1)
		if err := json.Unmarshal([]byte(local.Value), &at); err != nil {
			return err
		}
	}
	if at.B == 0 {
		understudy.Go(ctx, func(ctx context.Context) {
			r, err := receive[Request](stream)
			for ; err == nil; r, err = receive[Request](stream) {
				s.execute(ctx, r)
			}
			at.B = 1
			local.Value = text(at)
		})
	}
	for {
		local.Value = text(at)
		ready := func() bool { return int64(s.length(ctx, cell)) > at.A || at.B > 0 }
		if !ready() {
			if err := understudy.Wait(ctx, 0, ready); err != nil {
				return err
			}
		}
		if int64(s.length(ctx, cell)) == at.A {
			return nil
		}
		out := newOutput(int(at.A)+1, s.entry(ctx, cell, int(at.A)))
		if err := stream.SendMsg(wrapperspb.String(padOutput(text(out)))); err != nil {
			return err
		}
		at.A++
	}
}

// upload executes one request whose A is an order-sensitive hash of the parts. It does not use
// StreamState, so a joining replica must wait for it to finish.
func (s *Service) upload(stream grpc.ServerStream) error {
	all := Request{}
	for {
		part, err := receive[Request](stream)
		switch {
		case errors.Is(err, io.EOF):
			return stream.SendMsg(wrapperspb.String(text(s.execute(stream.Context(), all))))
		case err != nil:
			return err
		}
		all = all.with(part)
	}
}

// with returns the upload request r extended by one part.
func (r Request) with(part Request) Request {
	part.A = 31*r.A + part.A
	part.Pad = ""
	return part
}

const (
	watchTimeout = 70 * time.Millisecond
	waitTimedOut = "a stream's Wait timed out"
)

// watch sends the B entries that follow ledger index A. Each timeout lengthens the padding, so that
// the replicas must agree on them.
func (s *Service) watch(stream grpc.ServerStream) error {
	ctx := stream.Context()
	local := new(wrapperspb.StringValue)
	var at Request
	var err error
	if understudy.StreamState(ctx, local) {
		s.coverage.add(handlerResumed, 1)
		err = json.Unmarshal([]byte(local.Value), &at)
	} else {
		at, err = receive[Request](stream)
	}
	for ; err == nil && at.B > 0; at.A, at.B = at.A+1, at.B-1 {
		local.Value = text(at)
		ready := func() bool { return int64(s.length(ctx, at.Cell)) > at.A } // runs in a turn, so it needs no lock
		for !ready() {
			if err := understudy.Wait(ctx, watchTimeout, ready); errors.Is(err, understudy.ErrTimeout) {
				s.coverage.add(waitTimedOut, 1)
				at.Pad += "y"
				local.Value = text(at)
			} else if err != nil {
				return err
			}
		}
		out := newOutput(int(at.A)+1, s.entry(ctx, at.Cell, int(at.A)))
		err = stream.SendMsg(wrapperspb.String(padOutput(text(out)) + at.Pad))
	}
	return err
}

func text(v any) string {
	b, err := json.Marshal(v)
	if err != nil {
		panic(err)
	}
	return string(b)
}

// receive decodes the next message of a client or server stream.
func receive[T any](stream interface{ RecvMsg(any) error }) (v T, err error) {
	var m wrapperspb.StringValue
	if err := stream.RecvMsg(&m); err != nil {
		return v, err
	}
	if err := json.Unmarshal(withoutPad(strings.TrimRight(m.Value, "y")), &v); err != nil {
		return v, status.Error(codes.Internal, err.Error())
	}
	return v, nil
}
