package views

import (
	"context"
	"fmt"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/types/known/typepb"
	"google.golang.org/protobuf/types/known/wrapperspb"

	"github.com/understudy-rpc/understudy"
	"github.com/understudy-rpc/understudy/internal/testutil/testservice"
	"github.com/understudy-rpc/understudy/journal"
	"github.com/understudy-rpc/understudy/understudytest"
)

// A charge has its tenant in Name, its ID in JsonName, and its amount in Number.
type charge = typepb.Field

var charges = understudy.NewTable[*charge]("charges") // tenant/id

// ledger is the service. Its sums are nil in a release without views.
type ledger struct{ ofTenant, ofAll *understudy.Sum[struct{}] }

const prefix = "/test.Ledger/"

var description = testservice.Describe("test.Ledger",
	testservice.Unary("Put", ledger.put).Key("name"),
	testservice.Unary("PutConcurrently", ledger.putConcurrently).Key("name"),
	testservice.Unary("Await", ledger.await).Key("name"),
	testservice.Unary("Total", ledger.total).ReadOnly().Key("name"),
	testservice.Unary("TotalOfAll", ledger.totalOfAll).ReadOnly())

func (ledger) put(ctx context.Context, c *charge) (*wrapperspb.Int64Value, error) {
	charges.Put(ctx, understudy.Key(c.Name, c.JsonName), c)
	return new(wrapperspb.Int64Value), nil
}

// putConcurrently stores 20 copies of c from goroutines, and returns the total that it then sees.
func (l ledger) putConcurrently(ctx context.Context, c *charge) (*wrapperspb.Int64Value, error) {
	var wg sync.WaitGroup
	for i := range 20 {
		wg.Go(func() {
			charges.Put(ctx, understudy.Key(c.Name, i), &charge{Number: c.Number})
			l.ofTenant.Get(ctx, understudy.Key(c.Name), struct{}{})
		})
	}
	wg.Wait()
	return l.total(ctx, c)
}

// await returns a tenant's total once it has reached c.Number.
func (l ledger) await(ctx context.Context, c *charge) (*wrapperspb.Int64Value, error) {
	sum, _ := l.total(ctx, c)
	if sum.Value < int64(c.Number) {
		return nil, understudy.RetryOnChange(nil, time.Hour)
	}
	return sum, nil
}

func (l ledger) total(ctx context.Context, c *charge) (*wrapperspb.Int64Value, error) {
	return wrapperspb.Int64(l.ofTenant.Get(ctx, understudy.Key(c.Name), struct{}{}).Sum), nil
}

func (l ledger) totalOfAll(ctx context.Context, _ *charge) (*wrapperspb.Int64Value, error) {
	return wrapperspb.Int64(l.ofAll.Get(ctx, "", struct{}{}).Sum), nil
}

// newRelease returns a release whose sums add the given amounts. If amount is nil, it has no views.
func newRelease(version string, amount func(*charge) int64) understudytest.Release {
	var l ledger
	declared := []understudy.Declaration{charges}
	if amount != nil {
		f := func(_ understudy.Path, c *charge) (struct{}, int64, bool) { return struct{}{}, amount(c), true }
		l = ledger{understudy.NewSum(charges, 1, f), understudy.NewSum(charges, 0, f)}
		declared = append(declared, l.ofTenant, l.ofAll)
	}
	return understudytest.Release{Version: version, Tables: declared,
		Register: func(r grpc.ServiceRegistrar) { r.RegisterService(&description, l) }}
}

func number(c *charge) int64 { return int64(c.Number) }

// inverse panics for the amount 0.
func inverse(c *charge) int64 { return 100 / int64(c.Number) }

type client struct {
	*testing.T
	conn *grpc.ClientConn
}

// call returns a method's reply, or the code of its error.
func (c client) call(method string, req *charge, opts ...grpc.CallOption) string {
	ctx, cancel := context.WithTimeout(c.Context(), time.Minute)
	defer cancel()
	reply := new(wrapperspb.Int64Value)
	if err := c.conn.Invoke(ctx, prefix+method, req, reply, opts...); err != nil {
		return status.Code(err).String()
	}
	return fmt.Sprint(reply.Value)
}

func (c client) want(method string, req *charge, want string) {
	c.Helper()
	if got := c.call(method, req); got != want {
		c.Errorf("%s(%v) = %s, want %s", method, req, got, want)
	}
}

func (c client) put(tenant string, id any, amount int32) {
	c.Helper()
	c.want("Put", &charge{Name: tenant, JsonName: fmt.Sprint(id), Number: amount}, "0")
}

func must(t *testing.T, err error) {
	t.Helper()
	if err != nil {
		t.Fatal(err)
	}
}

// forBothKinds runs a test in fake time, with deterministic and with ordinary handlers.
func forBothKinds(t *testing.T, test func(*testing.T, ...understudytest.Option)) {
	journals := understudytest.Journals(journal.Sync)
	t.Run("deterministic", func(t *testing.T) {
		synctest.Test(t, func(t *testing.T) { test(t, journals) })
	})
	t.Run("ordinary", func(t *testing.T) {
		synctest.Test(t, func(t *testing.T) { test(t, journals, understudytest.OrdinaryHandlers()) })
	})
}
