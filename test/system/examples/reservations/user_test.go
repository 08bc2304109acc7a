package reservations

import (
	"cmp"
	"context"
	"crypto/rand"
	"crypto/tls"
	"errors"
	"fmt"
	"path/filepath"
	"slices"
	"sync"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/credentials"
	"google.golang.org/grpc/metadata"
	"google.golang.org/grpc/resolver"
	"google.golang.org/grpc/resolver/manual"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/types/known/durationpb"

	"github.com/understudy-rpc/understudy/examples/reservations"
	pb "github.com/understudy-rpc/understudy/examples/reservations/reservationspb"
	"github.com/understudy-rpc/understudy/internal/testutil/process"
)

// A user is a client with a token. It also provides its connection's per-RPC credentials.
type user struct {
	pb.ReservationsClient
	name, token string

	mu           sync.Mutex
	acknowledged []*pb.Reservation
}

func newUser(name string) *user { return &user{name: name, token: rand.Text()} }

func (u *user) GetRequestMetadata(context.Context, ...string) (map[string]string, error) {
	return map[string]string{"authorization": "Bearer " + u.token}, nil
}

func (*user) RequireTransportSecurity() bool { return true }

// dialLibrary connects u with the example's own function, which the README shows.
func (s *site) dialLibrary(u *user) {
	conn, err := reservations.Dial(s.etcd, u.name, s.clientCredentials(), grpc.WithPerRPCCredentials(u))
	check(s.t, err)
	s.t.Cleanup(func() { _ = conn.Close() }) // the replicas may have stopped
	u.ReservationsClient = pb.NewReservationsClient(conn)
}

// dialStock connects u with plain gRPC. Its calls enter at each of the nodes in turn.
func (s *site) dialStock(u *user, nodes []*node, opts ...grpc.DialOption) {
	var state resolver.State
	for _, n := range nodes {
		state.Addresses = append(state.Addresses, resolver.Address{Addr: n.addr})
	}
	addresses := manual.NewBuilderWithScheme("replicas")
	addresses.InitialState(state)

	conn, err := grpc.NewClient("replicas:///"+service, append(opts, grpc.WithResolvers(addresses),
		s.clientCredentials(), grpc.WithPerRPCCredentials(u),
		grpc.WithDefaultServiceConfig(`{"loadBalancingConfig": [{"round_robin": {}}]}`))...)
	check(s.t, err)
	s.t.Cleanup(func() { _ = conn.Close() }) // the replicas may have stopped
	u.ReservationsClient = pb.NewReservationsClient(conn)
}

// clientCredentials gives all users one name, so that only their tokens distinguish them.
func (s *site) clientCredentials() grpc.DialOption {
	dir := s.ca.Issue(s.t.TempDir(), "none", "shop")
	pair, err := tls.LoadX509KeyPair(filepath.Join(dir, "tls.crt"), filepath.Join(dir, "tls.key"))
	check(s.t, err)
	config := &tls.Config{Certificates: []tls.Certificate{pair}, RootCAs: s.ca.Pool(), ServerName: service}
	return grpc.WithTransportCredentials(credentials.NewTLS(config))
}

// retryWithKey repeats a stock client's call as docs/guides/stock-clients.md says.
func retryWithKey(
	ctx context.Context, method string, req, reply any, conn *grpc.ClientConn, invoke grpc.UnaryInvoker,
	opts ...grpc.CallOption,
) error {
	retried := []codes.Code{codes.Unavailable, codes.Unknown, codes.Internal, codes.Canceled, codes.Aborted}
	ctx = metadata.AppendToOutgoingContext(ctx, "idempotency-key", rand.Text())

	var err error
	timeout := process.Poll(ctx, awaitTimeout, func() error {
		err = invoke(ctx, method, req, reply, conn, opts...)
		isPlanted := errors.Is(err, errMasked) // every retry would fail in the same way
		if slices.Contains(retried, status.Code(err)) && !isPlanted {
			return err
		}
		return nil
	})
	return cmp.Or(timeout, err)
}

const longHold = 15 * time.Minute

func oneSeat(event string, hold time.Duration) *pb.ReserveRequest {
	return &pb.ReserveRequest{Event: event, Seats: 1, Hold: durationpb.New(hold)}
}

// The errors that the example's interceptor returns for the planted ones.
var (
	errMasked     = status.Error(codes.Internal, "internal error")
	errTranslated = status.Error(codes.FailedPrecondition, "too few seats are free")
)

// provokeErrors makes the handler return each planted error, and checks the whole status.
func (u *user) provokeErrors(ctx context.Context, opts ...grpc.CallOption) error {
	for event, want := range map[string]error{maskedEvent: errMasked, translatedEvent: errTranslated} {
		if _, err := u.Reserve(ctx, oneSeat(event, longHold), opts...); !errors.Is(err, want) {
			return errors.Join(fmt.Errorf("%q has not failed with exactly %w", event, want), err)
		}
	}
	return nil
}

// book reserves seats until stop is closed or a call has an unexpected result. It records the
// latest acknowledged state of each reservation. Every reservation is for another event.
func (u *user) book(ctx context.Context, stop <-chan struct{}, opts ...grpc.CallOption) error {
	for i := 0; ; i++ {
		select {
		case <-stop:
			return nil
		default:
		}

		r, err := u.bookOne(ctx, i, opts...)
		if err != nil {
			return fmt.Errorf("%s: %w", u.name, err)
		}
		u.mu.Lock()
		u.acknowledged = append(u.acknowledged, r)
		u.mu.Unlock()
	}
}

// bookOne confirms every second reservation, and provokes the errors before every third.
func (u *user) bookOne(ctx context.Context, i int, opts ...grpc.CallOption) (*pb.Reservation, error) {
	ctx, cancel := context.WithTimeout(ctx, awaitTimeout)
	defer cancel()

	if i%3 == 0 {
		if err := u.provokeErrors(ctx, opts...); err != nil {
			return nil, err
		}
	}

	// A hold that is not confirmed must outlast the test.
	r, err := u.Reserve(ctx, oneSeat(rand.Text(), longHold), opts...)
	if err != nil || i%2 == 1 {
		return r, err
	}
	return u.Confirm(ctx, &pb.ConfirmRequest{Id: r.Id}, opts...)
}

// booked returns the reservations that were acknowledged so far.
func (u *user) booked() []*pb.Reservation {
	u.mu.Lock()
	defer u.mu.Unlock()
	return slices.Clip(u.acknowledged)
}
