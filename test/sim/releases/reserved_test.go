package releases

import (
	"context"
	"log/slog"
	"os"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/metadata"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/protoadapt"
	"google.golang.org/protobuf/types/known/emptypb"

	"github.com/understudy-rpc/understudy"
	"github.com/understudy-rpc/understudy/internal/testutil/hang"
	"github.com/understudy-rpc/understudy/internal/testutil/testservice"
	"github.com/understudy-rpc/understudy/replica"
	"github.com/understudy-rpc/understudy/test/harness/shoppb"
	"github.com/understudy-rpc/understudy/understudytest"
)

func TestMain(m *testing.M) { os.Exit(hang.Run(m)) }

type (
	empty = emptypb.Empty
	// reduced reserves the number of the nickname. It lacks the address, and does not reserve that.
	reduced = shoppb.AccountWithoutNickname
)

// A store is the table of one release, with one row.
type store interface {
	// put stores an encoded row.
	put(ctx context.Context, encoded []byte) error
	// get returns the row as a reply of the later release.
	get(ctx context.Context) (*reduced, error)
	// rewrite stores the row again.
	rewrite(ctx context.Context)
}

type storeOf[V proto.Message] struct{ table *understudy.Table[V] }

func (s storeOf[V]) put(ctx context.Context, encoded []byte) error {
	row, _ := s.table.Get(ctx, "ada")
	err := proto.Unmarshal(encoded, row)
	s.table.Put(ctx, "ada", row)
	return err
}

func (s storeOf[V]) get(ctx context.Context) (*reduced, error) {
	row, _ := s.table.Get(ctx, "ada")
	encoded, err := proto.Marshal(row)
	if err != nil {
		return nil, err
	}
	reply := new(reduced)
	return reply, proto.Unmarshal(encoded, reply)
}

func (s storeOf[V]) rewrite(ctx context.Context) {
	row, _ := s.table.Get(ctx, "ada")
	s.table.Put(ctx, "ada", row)
}

// refuse returns an error that has the row as its detail.
func refuse(s store, ctx context.Context) error {
	row, err := s.get(ctx)
	if err != nil {
		return err
	}
	st, err := status.New(codes.AlreadyExists, "the account exists").WithDetails(protoadapt.MessageV1Of(row))
	if err != nil {
		return err
	}
	return st.Err()
}

// sendAndRefuse is a streaming handler that sends the row, and ends with the error of refuse.
func sendAndRefuse(s store, stream grpc.ServerStream) error {
	if err := stream.RecvMsg(new(empty)); err != nil {
		return err
	}
	row, err := s.get(stream.Context())
	if err != nil {
		return err
	}
	if err := stream.SendMsg(row); err != nil {
		return err
	}
	return refuse(s, stream.Context())
}

const service = "/releases.Accounts/"

// A process has one descriptor for a service, so every release declares the later one's replies.
var serviceDesc = testservice.Describe("releases.Accounts",
	testservice.Unary("Put", func(s store, ctx context.Context, row *empty) (*empty, error) {
		return new(empty), s.put(ctx, row.ProtoReflect().GetUnknown())
	}),
	testservice.Unary("Dump", func(s store, ctx context.Context, _ *empty) (*empty, error) {
		row, err := s.get(ctx)
		dump := new(empty)               // reserves nothing
		encoded, _ := proto.Marshal(row) // it has just been decoded
		dump.ProtoReflect().SetUnknown(encoded)
		return dump, err
	}),
	testservice.Unary("Get", func(s store, ctx context.Context, _ *empty) (*reduced, error) {
		return s.get(ctx)
	}).ReadOnly(),
	testservice.Unary("Update", func(s store, ctx context.Context, _ *empty) (*reduced, error) {
		s.rewrite(ctx)
		return s.get(ctx)
	}),
	testservice.Unary("Refuse", func(s store, ctx context.Context, _ *empty) (*reduced, error) {
		return nil, refuse(s, ctx)
	}),
	testservice.Streaming[store, *empty, *reduced]("Claim", false, true, sendAndRefuse),
	testservice.Streaming[store, *empty, *reduced]("Watch", false, true, sendAndRefuse).ReadOnly())

// releaseOf returns a release whose table accounts has rows of type V.
func releaseOf[V proto.Message](version string, opts ...replica.Option) understudytest.Release {
	s := storeOf[V]{understudy.NewTable[V]("accounts")}
	return understudytest.Release{Version: version, Tables: []understudy.Declaration{s.table},
		Register: func(r grpc.ServiceRegistrar) { r.RegisterService(&serviceDesc, s) },
		Options:  append(opts, replica.WithStockClients(), replica.WithPrincipal(replica.Anonymous))}
}

func must(t *testing.T, err error) {
	t.Helper()
	if err != nil {
		t.Fatal(err)
	}
}

// receiveAll returns each row that the methods send through conn, as a client of the first release
// decodes it.
func receiveAll(t *testing.T, conn *grpc.ClientConn, idempotencyKey string) map[string]*shoppb.Account {
	rows := map[string]*shoppb.Account{}
	newRow := func(name string) *shoppb.Account {
		rows[name] = new(shoppb.Account)
		return rows[name]
	}
	addDetail := func(name string, err error) {
		details := status.Convert(err).Proto().GetDetails()
		if len(details) != 1 {
			t.Fatalf("%s: got the error %v, want one with a detail", name, err)
		}
		must(t, proto.Unmarshal(details[0].GetValue(), newRow(name)))
	}
	withKey := func(suffix string) context.Context {
		return metadata.AppendToOutgoingContext(t.Context(), "idempotency-key", idempotencyKey+suffix)
	}

	must(t, conn.Invoke(t.Context(), service+"Get", new(empty), newRow("a read")))
	for _, attempt := range []string{"a write", "a retry"} {
		must(t, conn.Invoke(withKey("-update"), service+"Update", new(empty), newRow(attempt)))
		addDetail("the error of "+attempt, conn.Invoke(withKey("-refuse"), service+"Refuse", new(empty), new(empty)))
	}
	for _, method := range []string{"Claim", "Watch"} {
		stream, err := conn.NewStream(t.Context(), &grpc.StreamDesc{ServerStreams: true}, service+method)
		must(t, err)
		must(t, stream.SendMsg(new(empty)))
		must(t, stream.CloseSend())
		must(t, stream.RecvMsg(newRow(method)))
		addDetail("the error of "+method, stream.RecvMsg(new(empty)))
	}
	return rows
}

// intercepting returns interceptors that fail the test if they see the nickname.
func intercepting(t *testing.T) []grpc.ServerOption {
	unary := func(ctx context.Context, req any, info *grpc.UnaryServerInfo, next grpc.UnaryHandler) (any, error) {
		reply, err := next(ctx, req)
		if row, ok := reply.(*reduced); ok && strings.Contains(string(row.ProtoReflect().GetUnknown()), "secret") {
			t.Errorf("an interceptor of %s has seen the reserved field", info.FullMethod)
		}
		return reply, err
	}
	wrap := func(srv any, stream grpc.ServerStream, _ *grpc.StreamServerInfo, next grpc.StreamHandler) error {
		return next(srv, struct{ grpc.ServerStream }{stream})
	}
	return []grpc.ServerOption{grpc.ChainUnaryInterceptor(unary), grpc.ChainStreamInterceptor(wrap)}
}

var fullAccount = &shoppb.Account{Nickname: "secret", Balance: 7, Address: &shoppb.Address{City: "London"}}

func TestNoReplyHasAReservedField(t *testing.T) {
	t.Parallel()
	for name, variant := range map[string]struct {
		isIntercepted bool
		options       []replica.Option
	}{
		"plain":        {},
		"interceptors": {true, []replica.Option{replica.WithoutContextValues()}},
		"ordinary":     {true, []replica.Option{replica.WithOrdinaryHandlers(), replica.WithoutContextValues()}},
		"primary-only": {options: []replica.Option{replica.WithPrimaryOnly(service+"Update", service+"Refuse")}},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			synctest.Test(t, func(t *testing.T) {
				var server []grpc.ServerOption
				if variant.isIntercepted {
					server = intercepting(t)
				}
				first := releaseOf[*shoppb.Account]("1", variant.options...)
				second := releaseOf[*reduced]("2", variant.options...)
				c := first.Start(t, 3, understudytest.ServerOptions(server...))
				client := c.Dial("client")
				must(t, client.Invoke(t.Context(), service+"Put", fullAccount, new(empty)))

				// The group is mixed: only the primary and one backup run the second release.
				must(t, c.Deploy(second, 1, 2))
				must(t, c.Replica(0).Handover(t.Context(), ""))
				c.AwaitInSync(3)

				want := &shoppb.Account{Balance: 7, Address: fullAccount.Address}
				for via, conn := range map[string]*grpc.ClientConn{
					"library": client, "primary": c.DialStock("a", []int{c.Primary()}),
					"old-backup": c.DialStock("b", []int{0}),
				} {
					for what, row := range receiveAll(t, conn, via) {
						if !proto.Equal(row, want) {
							t.Errorf("%s through the %s: got %v, want %v", what, via, row, want)
						}
					}
				}
				time.Sleep(time.Second)
				if mismatch := c.Replica(0).Status().FirstMismatch; mismatch != nil {
					t.Errorf("the releases disagree: %+v", mismatch)
				}

				must(t, c.Deploy(first))
				row := new(shoppb.Account)
				must(t, client.Invoke(t.Context(), service+"Dump", new(empty), row))
				if !proto.Equal(row, fullAccount) {
					t.Errorf("after the rollback the row is %v, want %v", row, fullAccount)
				}
			})
		})
	}
}

func TestPrimaryWarnsOfARemovedFieldThatIsNotReserved(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		c := releaseOf[*shoppb.Account]("1").Start(t, 3, understudytest.Logger(slog.New(slog.DiscardHandler)))
		must(t, c.Dial("client").Invoke(t.Context(), service+"Put", fullAccount, new(empty)))
		must(t, c.Deploy(releaseOf[*reduced]("2")))

		warning := c.Replica(c.Primary()).Status().LastWarning.Text
		if !strings.Contains(warning, "accounts.address (5)") || strings.Contains(warning, "nickname") {
			t.Errorf("the warning is %q, want one that names only the address", warning)
		}
	})
}
