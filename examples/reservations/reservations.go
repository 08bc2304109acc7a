// Package reservations is a reservation service with ordinary handlers. They read the clock, create
// UUIDs, take the user from an interceptor and return Go errors, as in any gRPC service.
package reservations

import (
	"context"
	"errors"
	"fmt"
	"time"

	"github.com/google/uuid"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/types/known/timestamppb"

	"github.com/understudy-rpc/understudy"
	pb "github.com/understudy-rpc/understudy/examples/reservations/reservationspb"
)

const (
	capacity = 100 // seats of each event
	maxHold  = 15 * time.Minute
)

var (
	events = understudy.NewTable[*pb.Event]("events")
	// The key of a reservation begins with its user, so no lookup can find that of another.
	reservations = understudy.NewTable[*pb.Reservation]("reservations")
	holdEnd      = understudy.NewTimer("hold-end")

	// Tables lists the state of the service.
	Tables = []understudy.Declaration{events, reservations, holdEnd.Handle(endHold)}
)

// The errors that callers may learn of. An interceptor gives them their codes.
var (
	errSoldOut  = errors.New("too few seats are free")
	errNotFound = errors.New("you have no such reservation")
)

// Service implements the gRPC service.
type Service struct {
	pb.UnimplementedReservationsServer
}

// Reserve holds seats until the caller confirms them, or the hold ends.
func (Service) Reserve(ctx context.Context, req *pb.ReserveRequest) (*pb.Reservation, error) {
	hold := req.Hold.AsDuration()
	if req.Event == "" || req.Seats == 0 || hold <= 0 || hold > maxHold {
		return nil, status.Errorf(codes.InvalidArgument, "name an event, seats and a hold of at most %v", maxHold)
	}

	// An event without a row yields an empty message, so all its seats are free.
	event, _ := events.Get(ctx, understudy.Key(req.Event))
	if req.Seats > capacity-event.Taken {
		return nil, fmt.Errorf("event %q has %d taken seats: %w", req.Event, event.Taken, errSoldOut)
	}
	event.Taken += req.Seats
	events.Put(ctx, understudy.Key(req.Event), event)

	end := time.Now().Add(hold)
	r := &pb.Reservation{
		Id: uuid.NewString(), User: User(ctx), Event: req.Event, Seats: req.Seats, HoldEnd: timestamppb.New(end),
	}
	key := understudy.Key(r.User, r.Id)
	reservations.Put(ctx, key, r)
	// The timer calls endHold then, unless Confirm cancels it.
	holdEnd.Set(ctx, key, end)
	return r, nil
}

// Confirm ends the hold of a reservation, and keeps its seats.
func (Service) Confirm(ctx context.Context, req *pb.ConfirmRequest) (*pb.Reservation, error) {
	key := understudy.Key(User(ctx), req.Id)
	r, found := reservations.Get(ctx, key)
	if !found {
		return nil, errNotFound
	}

	r.HoldEnd = nil
	reservations.Put(ctx, key, r)
	holdEnd.Cancel(ctx, key)
	return r, nil
}

// endHold frees the seats of a reservation that was not confirmed in time.
func endHold(ctx context.Context, key understudy.Path) error {
	r, _ := reservations.Get(ctx, key)
	reservations.Delete(ctx, key)

	event, _ := events.Get(ctx, understudy.Key(r.Event))
	event.Taken -= r.Seats
	events.Put(ctx, understudy.Key(r.Event), event)
	return nil
}

// List returns the caller's reservations.
func (Service) List(ctx context.Context, _ *pb.ListRequest) (*pb.ListResponse, error) {
	list := new(pb.ListResponse)
	// User is the authenticated caller. Scan yields the rows whose keys begin with it.
	for _, r := range reservations.Scan(ctx, understudy.Key(User(ctx))) {
		list.Reservations = append(list.Reservations, r)
	}
	return list, nil
}

// GetEvent returns the number of taken seats.
func (Service) GetEvent(ctx context.Context, req *pb.GetEventRequest) (*pb.Event, error) {
	// An event without a row yields an empty message: no seat is taken.
	event, _ := events.Get(ctx, understudy.Key(req.Event))
	return event, nil
}
