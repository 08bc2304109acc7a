package ordinary

import (
	"context"
	"crypto/rand"
	"fmt"
	"sync/atomic"
	"testing"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/metadata"
	"google.golang.org/grpc/tap"

	"github.com/understudy-rpc/understudy"
	"github.com/understudy-rpc/understudy/replica"
	"github.com/understudy-rpc/understudy/understudytest"
)

// The primary cannot repeat what the transport of the entry replica has done.
func TestWriteThatWouldLoseTheValueOfATapHandleIsRefused(t *testing.T) {
	inBubble(t, func(t *testing.T) {
		identify := grpc.InTapHandle(func(ctx context.Context, _ *tap.Info) (context.Context, error) {
			return context.WithValue(ctx, userKey{}, "ann"), nil
		})
		g := build{}.start(t, understudytest.ServerOptions(identify))

		_, err := invoke(t.Context(), g.DialStock("caller", []int{g.backup()}), write, "ann", appendTo("ann", "x"))
		g.wantCode(err, codes.FailedPrecondition)
		g.wantRow("ann", "")
	})
}

// While a release adds stock clients, only the entry replica can tell whose idempotency key it has.
func TestPrimaryWithoutPrincipalsDoesNotShareAKeyBetweenUsers(t *testing.T) {
	inBubble(t, func(t *testing.T) {
		g := build{version: "1", lacksStockClients: true}.start(t)
		byUser := replica.WithPrincipal(func(ctx context.Context) string {
			md, _ := metadata.FromIncomingContext(ctx)
			return append(md["user"], "")[0]
		})
		entry := g.backup()
		g.must(g.Deploy(build{version: "2", options: []replica.Option{byUser}}.release(), entry))
		conn := g.DialStock("caller", []int{entry})

		req := request("ann", func(ctx context.Context) (string, error) { return understudy.Principal(ctx), nil })
		key := rand.Text()
		for _, user := range []string{"ann", "eve"} {
			ctx := metadata.AppendToOutgoingContext(t.Context(), "user", user, "idempotency-key", key)
			reply := new(text)
			if err := conn.Invoke(ctx, write, req, reply); err != nil || reply.GetValue() != user {
				t.Errorf("%s has received %q, %v", user, reply.GetValue(), err)
			}
		}
	})
}

func TestCallIDOfAnotherServiceIsAnIdempotencyKey(t *testing.T) {
	inBubble(t, func(t *testing.T) {
		g := build{}.start(t)
		conn := g.DialStock("caller", []int{g.backup()})
		ctx := metadata.AppendToOutgoingContext(t.Context(), "understudy-call-id", rand.Text())
		var runs atomic.Int32
		req := request("ann", func(context.Context) (string, error) {
			runs.Add(1)
			return "", nil
		})

		g.must(conn.Invoke(ctx, write, req, new(text)))
		g.must(conn.Invoke(ctx, write, req, new(text)))
		if n := runs.Load(); n != 1 {
			t.Errorf("the handler has run %d times", n)
		}
	})
}

// The handler can tell the users apart, but the library cannot.
func TestUsersWithoutAPrincipalCannotShareAnIdempotencyKey(t *testing.T) {
	forEach(t, routes, func(t *testing.T, dial route) {
		interceptors := grpc.ChainUnaryInterceptor(authenticate(new(atomic.Int32)))
		g := build{}.start(t, understudytest.ServerOptions(interceptors))
		conn := dial(g)

		req := request("ann", func(ctx context.Context) (string, error) { return ctx.Value(userKey{}).(string), nil })
		for i := range everyMode {
			ctx := metadata.AppendToOutgoingContext(t.Context(),
				"authorization", fmt.Sprint("secret of user", i), "idempotency-key", "order-1")
			g.wantCode(conn.Invoke(ctx, write, req, new(text)), codes.FailedPrecondition)
		}
	})
}
