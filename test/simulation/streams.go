package simulation

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"maps"
	"slices"
	"strings"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/types/known/wrapperspb"

	"github.com/understudy-rpc/understudy"
	"github.com/understudy-rpc/understudy/internal/turn"
)

// This file has the service's streaming methods. What they execute is in the same ledger as what
// unary calls do.
//
//	Chat    both stream: each message is a request, and all members hear what came of it
//	Follow  the same, but each handler sends all by itself, while a goroutine of its receives
//	Upload  the client streams: its messages make one request, which is executed at their end
//	Watch   the server streams: the ledger's entries from a place on, also those to come
//
// A replica that joins enters all of these handlers again but Upload's. What they need for that is
// in understudy.Local.

// Heard is one message of a streaming method's handler: an entry of the ledger. A chat begins with
// one that has no ID, and says after which place its member hears all.
type Heard struct {
	ID string
	Reply
}

func heard(place int, e Entry) Heard {
	return Heard{e.Request.ID, e.reply(place)}
}

// padding makes what a caller hears more than its window soon.
var padding = strings.Repeat("y", 1000)

const talks = "simulation.Talks"

// talksDesc is a service of its own, so that groups without streaming methods are tested, too.
var talksDesc = grpc.ServiceDesc{ServiceName: talks, HandlerType: (*any)(nil), Streams: []grpc.StreamDesc{
	{StreamName: "Chat", ClientStreams: true, ServerStreams: true, Handler: handles((*Service).chat)},
	{StreamName: "Follow", ClientStreams: true, ServerStreams: true, Handler: handles((*Service).follow)},
	{StreamName: "Upload", ClientStreams: true, Handler: handles((*Service).upload)},
	{StreamName: "Watch", ServerStreams: true, Handler: handles((*Service).watch)},
}}

// handles counts the handlers that run, of which none may outlive its caller.
func handles(f func(*Service, grpc.ServerStream) error) grpc.StreamHandler {
	return func(srv any, stream grpc.ServerStream) error {
		s, id := srv.(*Service), understudy.StreamID(stream.Context())
		s.mu.Lock()
		s.open[id] = nil
		s.mu.Unlock()
		defer func() {
			s.mu.Lock()
			defer s.mu.Unlock()
			delete(s.open, id)
		}()
		return f(s, stream)
	}
}

// handlers is how many handlers of streaming methods run.
func (s *Service) handlers() int {
	s.mu.Lock()
	defer s.mu.Unlock()
	return len(s.open)
}

// execute does a request of a streaming call, and returns what is heard of it.
func (s *Service) execute(ctx context.Context, r Request) Heard {
	e := Entry{Request: r, Now: understudy.Now(ctx).UnixMicro(), Rand: understudy.Rand(ctx).Int64()}
	e.OrderNum = uint64(turn.FromContext(ctx).OrderNum())
	e.Request.Pad = ""
	if r.Op == "move" {
		e.Told = s.abroad.move(ctx, r)
	}
	s.mu.Lock()
	defer s.mu.Unlock()
	s.Cells, e.Result = s.Cells.Apply(e.Request)
	s.Ledger = append(s.Ledger, e)
	return heard(len(s.Ledger), e)
}

// chat tells others first: who doesn't read waits where it tells itself. What it tells itself then
// is in Local.
func (s *Service) chat(stream grpc.ServerStream) error {
	ctx, owed := stream.Context(), new(wrapperspb.StringValue)
	id, again := understudy.StreamID(ctx), understudy.Local(ctx, owed)
	s.mu.Lock()
	s.open[id] = stream
	place := len(s.Ledger)
	s.mu.Unlock()
	if again {
		s.coverage.add(entered, 1)
	} else {
		owed.Value = text(Heard{Reply: Reply{Place: place}})
	}
	for {
		if owed.Value != "" {
			_ = stream.SendMsg(wrapperspb.String(owed.Value + padding)) // an error comes again
			owed.Value = ""
		}
		r, err := receive[Request](stream)
		if errors.Is(err, io.EOF) {
			return nil
		}
		if err != nil {
			r = Request{ID: fmt.Sprint(goneID, id), Op: "read", Said: true}
		}
		owed.Value = text(s.execute(ctx, r))
		s.mu.Lock()
		members := maps.Clone(s.open)
		s.mu.Unlock()
		says := wrapperspb.String(owed.Value + padding)
		for _, other := range slices.Sorted(maps.Keys(members)) {
			if member := members[other]; member != nil && other != id {
				_ = member.SendMsg(says) // who can't hear is told itself
			}
		}
		if err != nil {
			return err
		}
	}
}

// goneID is what the ID begins with of what a chat's handler executes when its caller has gone.
const goneID = "gone"

// follow sends the ledger's entries from now on, and ends when its caller has said all, and heard
// it.
func (s *Service) follow(stream grpc.ServerStream) error {
	ctx, local := stream.Context(), new(wrapperspb.StringValue)
	at := Request{A: int64(len(s.Ledger))} // and B, once its caller says no more
	if understudy.Local(ctx, local) {
		s.coverage.add(entered, 1)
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
		goesOn := func() bool { return int64(len(s.Ledger)) > at.A || at.B > 0 }
		if !goesOn() {
			if err := understudy.Wait(ctx, goesOn); err != nil {
				return err
			}
		}
		if int64(len(s.Ledger)) == at.A {
			return nil
		}
		if err := stream.SendMsg(wrapperspb.String(text(heard(int(at.A)+1, s.Ledger[at.A])) + padding)); err != nil {
			return err
		}
		at.A++
	}
}

// upload executes one request, whose A says which parts came, and in which order. It doesn't use
// Local: who joins waits for it.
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

// with is an upload's request with one more of its parts.
func (r Request) with(part Request) Request {
	part.A, part.Pad = 31*r.A+part.A, ""
	return part
}

// watch sends B entries from the one after place A.
func (s *Service) watch(stream grpc.ServerStream) error {
	ctx, local := stream.Context(), new(wrapperspb.StringValue)
	var at Request
	var err error
	if understudy.Local(ctx, local) {
		s.coverage.add(entered, 1)
		err = json.Unmarshal([]byte(local.Value), &at)
	} else {
		at, err = receive[Request](stream)
	}
	for ; err == nil && at.B > 0; at.A, at.B = at.A+1, at.B-1 {
		local.Value = text(at)
		here := func() bool { return int64(len(s.Ledger)) > at.A } // in a turn
		if !here() {
			if err := understudy.Wait(ctx, here); err != nil {
				return err
			}
		}
		err = stream.SendMsg(wrapperspb.String(text(heard(int(at.A)+1, s.Ledger[at.A])) + padding))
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

// receive receives a value on either side's stream.
func receive[T any](stream interface{ RecvMsg(any) error }) (v T, err error) {
	var m wrapperspb.StringValue
	if err := stream.RecvMsg(&m); err != nil {
		return v, err
	}
	if err := json.Unmarshal([]byte(strings.TrimRight(m.Value, "y")), &v); err != nil {
		return v, status.Error(codes.Internal, err.Error())
	}
	return v, nil
}
