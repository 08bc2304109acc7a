package reservations

import (
	"cmp"
	"context"
	"crypto/rand"
	"crypto/tls"
	"fmt"
	"path/filepath"
	"slices"
	"sync/atomic"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/credentials"
	"google.golang.org/grpc/metadata"
	"google.golang.org/grpc/resolver"
	"google.golang.org/grpc/resolver/manual"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/types/known/durationpb"

	pb "github.com/understudy-rpc/understudy/examples/reservations/reservationspb"
	"github.com/understudy-rpc/understudy/internal/testutil/process"
	"github.com/understudy-rpc/understudy/server/client"
	"github.com/understudy-rpc/understudy/transport"
)

// A user is a client with a token. It also provides its connection's per-RPC credentials.
type user struct {
	pb.ReservationsClient
	name, token string

	booked atomic.Int64 // the number of acknowledged reservations
}

func newUser(name string) *user { return &user{name: name, token: rand.Text()} }

func (u *user) GetRequestMetadata(context.Context, ...string) (map[string]string, error) {
	return map[string]string{"authorization": "Bearer " + u.token}, nil
}

func (*user) RequireTransportSecurity() bool { return true }

// dialLibrary connects u through the library. Its calls wait for a group that is down.
func (s *site) dialLibrary(u *user) {
	conn, err := client.Config{Etcd: s.etcd, TLS: s.issueClientCertificate()}.Dial(service,
		client.WithTransportOptions(transport.WithPrincipal(func(context.Context) string { return u.name })),
		client.WithDialOptions(grpc.WithPerRPCCredentials(u), grpc.WithDefaultCallOptions(grpc.WaitForReady(true))))
	check(s.t, err)
	s.t.Cleanup(func() { _ = conn.Close() }) // the replicas may have stopped
	u.ReservationsClient = pb.NewReservationsClient(conn)
}

// dialStock connects u with plain gRPC. Its calls enter at each of the nodes in turn.
func (s *site) dialStock(u *user, nodes []*node, opts ...grpc.DialOption) {
	dir := s.issueClientCertificate()
	pair, err := tls.LoadX509KeyPair(filepath.Join(dir, "tls.crt"), filepath.Join(dir, "tls.key"))
	check(s.t, err)
	creds := credentials.NewTLS(&tls.Config{Certificates: []tls.Certificate{pair}, RootCAs: s.ca.Pool()})

	var state resolver.State
	for _, n := range nodes {
		state.Addresses = append(state.Addresses, resolver.Address{Addr: n.addr})
	}
	addresses := manual.NewBuilderWithScheme("replicas")
	addresses.InitialState(state)

	conn, err := grpc.NewClient("replicas:///"+service, append(opts, grpc.WithResolvers(addresses),
		grpc.WithTransportCredentials(creds), grpc.WithPerRPCCredentials(u),
		grpc.WithDefaultServiceConfig(`{"loadBalancingConfig": [{"round_robin": {}}]}`))...)
	check(s.t, err)
	s.t.Cleanup(func() { _ = conn.Close() }) // the replicas may have stopped
	u.ReservationsClient = pb.NewReservationsClient(conn)
}

// issueClientCertificate gives all users one name, so that only their tokens distinguish them.
func (s *site) issueClientCertificate() string { return s.ca.Issue(s.t.TempDir(), "none", "shop") }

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
		if slices.Contains(retried, status.Code(err)) {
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

// book reserves seats, and confirms every second reservation, until stop is closed or a call fails.
// It returns the latest acknowledged state of each. Every reservation is for another event.
func (u *user) book(ctx context.Context, caller int, stop <-chan struct{}) (all []*pb.Reservation, err error) {
	for i := 0; ; i++ {
		select {
		case <-stop:
			return all, nil
		default:
		}

		r, err := u.bookOne(ctx, fmt.Sprintf("event %d of %s %d", i, u.name, caller), i%2 == 0)
		if err != nil {
			return all, fmt.Errorf("%s: %w", u.name, err)
		}
		all = append(all, r)
		u.booked.Add(1)
	}
}

func (u *user) bookOne(ctx context.Context, event string, confirms bool) (*pb.Reservation, error) {
	ctx, cancel := context.WithTimeout(ctx, awaitTimeout)
	defer cancel()

	// A hold that is not confirmed must outlast the test.
	r, err := u.Reserve(ctx, oneSeat(event, longHold))
	if err != nil || !confirms {
		return r, err
	}
	return u.Confirm(ctx, &pb.ConfirmRequest{Id: r.Id})
}
