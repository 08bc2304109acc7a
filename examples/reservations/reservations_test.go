package reservations

import (
	"context"
	"log/slog"
	"testing"
	"testing/synctest"
	"time"

	"go.uber.org/goleak"
	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/metadata"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/types/known/durationpb"

	pb "github.com/understudy-rpc/understudy/examples/reservations/reservationspb"
	"github.com/understudy-rpc/understudy/replica"
	"github.com/understudy-rpc/understudy/transport"
	"github.com/understudy-rpc/understudy/understudytest"
)

func TestMain(m *testing.M) {
	slog.SetDefault(slog.New(slog.DiscardHandler))
	goleak.VerifyTestMain(m)
}

var tokens = Tokens{"ada": "secret1", "bob": "secret2"}

func register(s grpc.ServiceRegistrar) { pb.RegisterReservationsServer(s, Service{}) }

var options = []understudytest.Option{
	understudytest.Tables(Tables...),
	understudytest.OrdinaryHandlers(),
	understudytest.ServerOptions(tokens.Interceptors()),
	understudytest.ReplicaOptions(replica.WithStockClients(), replica.WithPrincipal(User)),
	understudytest.ClientOptions(transport.WithPrincipal(User)),
}

// bearer sends a token with each call, and with a library client's session stream.
type bearer string

func (b bearer) GetRequestMetadata(context.Context, ...string) (map[string]string, error) {
	return map[string]string{"authorization": "Bearer " + string(b)}, nil
}

func (bearer) RequireTransportSecurity() bool { return false }

// dial returns a library client, and the context for its calls. Besides the token, such a client
// sends its user's name, which transport.WithPrincipal takes from that context.
func dial(t *testing.T, c *understudytest.Cluster, user string) (context.Context, pb.ReservationsClient) {
	conn := c.Dial(user, grpc.WithPerRPCCredentials(bearer(tokens[user])))
	return context.WithValue(t.Context(), userKey{}, user), pb.NewReservationsClient(conn)
}

func seats(n uint32) *pb.ReserveRequest {
	return &pb.ReserveRequest{Event: "opera", Seats: n, Hold: durationpb.New(time.Minute)}
}

func wantCode(t *testing.T, err error, want codes.Code) {
	t.Helper()
	if status.Code(err) != want {
		t.Fatalf("got %v, want %v", err, want)
	}
}

func wantList(ctx context.Context, t *testing.T, s pb.ReservationsClient, want ...*pb.Reservation) {
	t.Helper()
	got, err := s.List(ctx, new(pb.ListRequest))
	if !proto.Equal(got, &pb.ListResponse{Reservations: want}) {
		t.Errorf("List() = %v, %v; want %v", got, err, want)
	}
}

func TestOnlyConfirmedSeatsOutlastTheirHold(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		u := understudytest.NewUnit(t, register, options...)
		ctx, s := dial(t, u.Cluster, "ada")
		_, err := s.Reserve(ctx, seats(0))
		wantCode(t, err, codes.InvalidArgument)
		kept, err := s.Reserve(ctx, seats(40))
		wantCode(t, err, codes.OK)
		_, err = s.Reserve(ctx, seats(60))
		wantCode(t, err, codes.OK)
		_, err = s.Reserve(ctx, seats(1))
		wantCode(t, err, codes.FailedPrecondition)
		if got := status.Convert(err).Message(); got != errSoldOut.Error() {
			t.Errorf("the caller has received %q, want only %q", got, errSoldOut)
		}
		kept, err = s.Confirm(ctx, &pb.ConfirmRequest{Id: kept.Id})
		wantCode(t, err, codes.OK)

		wantCode(t, u.Advance(2*time.Minute), codes.OK)
		wantList(ctx, t, s, kept)
		if event, err := s.GetEvent(ctx, &pb.GetEventRequest{Event: "opera"}); event.GetTaken() != 40 {
			t.Errorf("GetEvent() = %v, %v; want 40 taken seats", event, err)
		}
	})
}

func TestUserCannotSeeOrConfirmTheReservationOfAnother(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		u := understudytest.NewUnit(t, register, options...)
		asAda, ada := dial(t, u.Cluster, "ada")
		asBob, bob := dial(t, u.Cluster, "bob")
		r, err := ada.Reserve(asAda, seats(2))
		wantCode(t, err, codes.OK)

		_, err = bob.Confirm(asBob, &pb.ConfirmRequest{Id: r.Id})
		wantCode(t, err, codes.NotFound)
		wantList(asBob, t, bob)
		wantList(asAda, t, ada, r)

		stranger := u.Cluster.DialStock("stranger", []int{0}, grpc.WithPerRPCCredentials(bearer("guess")))
		_, err = pb.NewReservationsClient(stranger).Reserve(t.Context(), seats(1))
		wantCode(t, err, codes.Unauthenticated)
	})
}

// A second run of the handler would create another UUID.
func TestRetryAfterAFailoverReturnsTheSameReservation(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c := understudytest.New(t, 3, register, options...)
		conn := c.DialStock("ada", []int{(c.Primary() + 1) % 3}, grpc.WithPerRPCCredentials(bearer(tokens["ada"])))
		s := pb.NewReservationsClient(conn)
		ctx := metadata.AppendToOutgoingContext(t.Context(), "idempotency-key", "order-1")
		first, err := s.Reserve(ctx, seats(2))
		wantCode(t, err, codes.OK)

		c.Kill(c.Primary())
		second, err := s.Reserve(ctx, seats(2))
		if first.User != "ada" || !proto.Equal(first, second) {
			t.Errorf("the call returned %v, and its retry %v, %v; want one reservation of ada", first, second, err)
		}
		wantList(t.Context(), t, s, first)

		time.Sleep(2 * time.Minute)
		wantList(t.Context(), t, s)
	})
}
