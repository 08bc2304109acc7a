package understudytest_test

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/metadata"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/types/known/wrapperspb"

	"github.com/understudy-rpc/understudy"
	"github.com/understudy-rpc/understudy/internal/testutil/testservice"
	"github.com/understudy-rpc/understudy/replica"
	"github.com/understudy-rpc/understudy/transport"
	"github.com/understudy-rpc/understudy/understudytest"
)

var pages = understudy.NewTable[*wrapperspb.StringValue]("pages")

// notebook is a service whose requests name what the handler does, and are also the call's key.
type notebook struct{ self grpc.ClientConnInterface }

var notebookDesc = testservice.Describe("understudytest.Notebook",
	testservice.Unary("Write", (*notebook).write),
	testservice.Unary("WriteInRead", (*notebook).write).ReadOnly(),
	testservice.Unary("List", (*notebook).list).ReadOnly())

const notebookPath = "/understudytest.Notebook/"

func (n *notebook) register(s grpc.ServiceRegistrar) {
	s.RegisterService(&notebookDesc, n)
}

func (n *notebook) write(ctx context.Context, req *wrapperspb.StringValue) (*wrapperspb.StringValue, error) {
	md, _ := metadata.FromIncomingContext(ctx)
	seen := fmt.Sprint(md["shared"], md["private"], ctx.Value(interceptedKey{}))
	pages.Put(ctx, understudy.Path(req.Value), wrapperspb.String(seen))
	if err := grpc.SetTrailer(ctx, metadata.Pairs("wrote", req.Value)); err != nil {
		return nil, err
	}
	switch req.Value {
	case "refuse":
		return nil, status.Error(codes.OutOfRange, "refused")
	case "fail":
		return nil, errors.New("failed")
	case "panic":
		panic("in the handler")
	case "wait":
		return nil, understudy.RetryOnChange(status.Error(codes.NotFound, "nothing"), time.Millisecond)
	case "leave":
		pages.Put(ctx, "other", req)
	case "garble":
		return wrapperspb.String("\xff"), nil
	case "recurse":
		return req, n.self.Invoke(ctx, notebookPath+"List", req, req)
	}
	return req, nil
}

func (*notebook) list(ctx context.Context, _ *wrapperspb.StringValue) (*wrapperspb.StringValue, error) {
	rows := new(wrapperspb.StringValue)
	for key, note := range pages.Scan(ctx, "") {
		rows.Value += string(key) + "=" + note.Value + ";"
	}
	return rows, nil
}

type interceptedKey struct{}

func markIntercepted(ctx context.Context, req any, _ *grpc.UnaryServerInfo, next grpc.UnaryHandler) (any, error) {
	return next(context.WithValue(ctx, interceptedKey{}, true), req)
}

// useNotebook makes calls that end in every way, and describes their results and the final rows.
func useNotebook(ctx context.Context, conn grpc.ClientConnInterface) (results []string) {
	ctx = metadata.AppendToOutgoingContext(ctx, "shared", "1", "private", "2")
	for _, call := range []string{"Write commit", "Write refuse", "Write fail", "Write panic", "Write wait",
		"Write leave", "Write garble", "Write ", "WriteInRead commit", "Missing commit", "List "} {
		name, request, _ := strings.Cut(call, " ")
		reply := new(wrapperspb.StringValue)
		var trailer metadata.MD
		err := conn.Invoke(ctx, notebookPath+name, wrapperspb.String(request), reply, grpc.Trailer(&trailer))
		results = append(results, fmt.Sprintf("%s: %v %q %v", call, status.Code(err), reply.Value, trailer["wrote"]))
	}
	return results
}

func TestUnitRunsCallsAsAGroupDoes(t *testing.T) {
	release := understudytest.Release{Register: new(notebook).register, Tables: []understudy.Declaration{pages},
		Options: []replica.Option{replica.WithKey(notebookPath+"Write", "value"),
			replica.WithIncomingMetadata("shared"), replica.WithPrincipal(replica.Anonymous),
			replica.WithReplicatedUnaryInterceptor(markIntercepted)}}
	want := []string{
		`Write commit: OK "commit" [commit]`,
		`Write refuse: OutOfRange "" [refuse]`,
		`Write fail: Unknown "" [fail]`,
		`Write panic: Internal "" [panic]`,
		`Write wait: NotFound "" [wait]`,
		`Write leave: FailedPrecondition "" [leave]`,
		`Write garble: Internal "" [garble]`,
		`Write : InvalidArgument "" []`,
		`WriteInRead commit: FailedPrecondition "" [commit]`,
		`Missing commit: Unimplemented "" []`,
		`List : OK "commit=[1] [] true;" []`,
	}
	for name, start := range starters {
		synctest.Test(t, func(t *testing.T) {
			if got := useNotebook(t.Context(), start(t, release).Dial("client")); !slices.Equal(got, want) {
				t.Errorf("%s: got\n%s\nwant\n%s", name, strings.Join(got, "\n"), strings.Join(want, "\n"))
			}
		})
	}
}

func TestUnitSharesItsRowsWithItsContext(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		u := understudytest.Calling(func(p *understudytest.Process) understudytest.Release {
			n := &notebook{self: p.Dial("test")}
			return understudytest.Release{Register: n.register, Tables: []understudy.Declaration{pages}}
		}).StartUnit(t)
		ctx := u.Context()
		conn := u.Dial("client")

		pages.Put(ctx, "recurse", wrapperspb.String("prepared"))
		reply := new(wrapperspb.StringValue)
		err := conn.Invoke(ctx, notebookPath+"Write", wrapperspb.String("recurse"), reply)
		if status.Code(err) != codes.FailedPrecondition {
			t.Errorf("a call to the own service returned %v, want FailedPrecondition", err)
		}
		err = conn.Invoke(ctx, notebookPath+"List", reply, reply)
		if err != nil || reply.Value != "recurse=prepared;" {
			t.Errorf("List() = %v, %v; want the prepared row", reply, err)
		}

		if err := conn.Invoke(ctx, notebookPath+"Write", wrapperspb.String("commit"), reply); err != nil {
			t.Fatal(err)
		}
		if _, found := pages.Get(ctx, "commit"); !found {
			t.Error("the context does not have the call's row")
		}
	})
}

func TestUnitTakesTheOptionsOfProduction(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		u := understudytest.NewUnit(t, new(notebook).register, understudytest.Tables(pages),
			understudytest.ReplicaOptions(replica.WithStockClients()))
		pages.Put(u.Context(), "a", wrapperspb.String("prepared"))

		reply := new(wrapperspb.StringValue)
		conn := u.Cluster.DialStock("client", []int{0})
		err := conn.Invoke(t.Context(), notebookPath+"List", reply, reply)
		if err != nil || reply.Value != "a=prepared;" {
			t.Errorf("List() = %v, %v; want the prepared row", reply, err)
		}
	})
}

func TestUnitRunsAServiceWithoutTables(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		u := understudytest.NewUnit(t, registerCounter)
		conn := u.Dial("client")
		for want := range 2 {
			if got, err := add(t.Context(), conn, "apples"); err != nil || int(got) != want+1 {
				t.Errorf("add() = %d, %v; want %d", got, err, want+1)
			}
			advance(t, u, 24*time.Hour)
		}
	})
}

func TestOnlyTheTestAndTheOwnServiceCallAnInternalMethodOfAUnit(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		wallet := teller{}.release()
		wallet.Options = append(wallet.Options, replica.WithInternal(tellerPath+"Post"))
		u := wallet.StartUnit(t, understudytest.Name("wallet"))

		conn := u.Dial("client")
		mustSucceed(t, post(t.Context(), conn, 5))
		mustSucceed(t, transport.Flush(t.Context(), conn))

		other := understudytest.Calling(func(p *understudytest.Process) understudytest.Release {
			wallet := p.Dial("wallet")
			forge := func(ctx context.Context) (string, error) { return "", post(ctx, wallet, 100) }
			return teller{put: forge}.release()
		}).StartUnit(t, understudytest.Beside(u.Cluster))
		put(t.Context(), other.Dial("client"))
		advance(t, u, time.Second)

		if got, _ := balances.Get(u.Context(), account); got.Value != 5 {
			t.Errorf("the balance is %d, want only the test's 5", got.Value)
		}
	})
}

// Each service passes a call to the other, and the last one sets a timer.
func TestUnitsCallEachOtherAndShareAClock(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		orders := understudytest.Calling(func(p *understudytest.Process) understudytest.Release {
			stock := p.Dial("stock")
			return teller{put: func(ctx context.Context) (string, error) { return put(ctx, stock), nil }}.release()
		}).StartUnit(t, understudytest.Name("orders"))

		stock := understudytest.Calling(func(p *understudytest.Process) understudytest.Release {
			orders := p.Dial("orders")
			return teller{
				put: func(ctx context.Context) (string, error) {
					reminder.Set(ctx, account, understudy.Now(ctx).Add(72*time.Hour))
					return "reserved", post(ctx, orders, 1)
				},
				timer: func(ctx context.Context) error { return post(ctx, orders, 10) },
			}.release()
		}).StartUnit(t, understudytest.Name("stock"), understudytest.Beside(orders.Cluster))

		if got := put(t.Context(), orders.Dial("client")); got != "OK OK reserved" {
			t.Errorf("the call returned %q", got)
		}
		for _, want := range []int64{1, 11} {
			advance(t, orders, 48*time.Hour)
			if got, _ := balances.Get(orders.Context(), account); got.Value != want {
				t.Errorf("the balance is %d, want %d", got.Value, want)
			}
		}
		if a, b := understudy.Now(orders.Context()), understudy.Now(stock.Context()); !a.Equal(b) {
			t.Errorf("the clocks show %v and %v", a, b)
		}
	})
}

func TestCallFromAnotherUnitSeesThePreparedRows(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		shop := understudytest.Calling(func(p *understudytest.Process) understudytest.Release {
			wallet := p.Dial("wallet")
			return teller{put: func(ctx context.Context) (string, error) { return put(ctx, wallet), nil }}.release()
		}).StartUnit(t)
		wallet := teller{put: func(ctx context.Context) (string, error) {
			deposit(ctx, 1)
			return "", nil
		}}.release().StartUnit(t, understudytest.Name("wallet"), understudytest.Beside(shop.Cluster))

		deposit(wallet.Context(), 100)
		put(t.Context(), shop.Dial("client"))
		advance(t, shop, 0)
		if got, _ := balances.Get(wallet.Context(), account); got.Value != 101 {
			t.Errorf("the balance is %d, want 101", got.Value)
		}
	})
}
