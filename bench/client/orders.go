package client

import (
	"context"
	"fmt"
	"io"
	"sync/atomic"
	"time"

	"golang.org/x/sync/errgroup"

	"github.com/understudy-rpc/understudy/bench/control"
	"github.com/understudy-rpc/understudy/bench/meter"
	"github.com/understudy-rpc/understudy/bench/shop"
	"github.com/understudy-rpc/understudy/bench/system"
	"github.com/understudy-rpc/understudy/internal/testutil/process"
)

// customersPerLoad is how many customers one call of Load creates.
const customersPerLoad = 20

// ordersClient places orders, and subscribes to their events. Only one window may run at a time.
type ordersClient struct {
	shop      shop.ShopClient
	deadline  time.Duration
	customers uint64
	placed    uint64
	read      uint64
	events    shop.Shop_WatchClient // nil for PostgreSQL
	checksum  atomic.Int64
}

// ordersClientMain runs the client process of the benchmark orders, which takes commands from in.
// It reuses the type YCSBLoad: Records is the number of rows to create, Limit the number of calls
// to make, and Reads is 1 for reads and 0 for writes. The report's Checksum covers the replies of
// one command, and the parent process compares it between the systems.
func ordersClientMain(s system.System, cfg clientConfig, in io.Reader, out io.Writer) error {
	// The meter counts the connection's traffic, and delays its writes to simulate a network.
	m := meter.New(cfg.delay)
	conn, err := s.Dial(cfg.target, m)
	if err != nil {
		return err
	}
	defer conn.Close()

	c := &ordersClient{shop: shop.NewShopClient(conn), deadline: cfg.deadline}
	handle := func(ctx context.Context, cmd control.Command) (_ control.Event, err error) {
		// The parent waits until every server has executed r.Writes further writing calls.
		var r control.YCSBReport
		began := time.Now()
		switch {
		case cmd.Do == control.DoFill:
			r.Writes, err = c.fill(ctx, cmd.YCSB.Records, s.Workload.Postgres)
		case cmd.Do == control.DoLoad && cmd.YCSB.Reads > 0:
			err = c.readAccounts(ctx, cmd.Callers, uint64(cmd.YCSB.Limit))
		case cmd.Do == control.DoLoad:
			r.Writes, err = cmd.YCSB.Limit, c.place(ctx, cmd.Callers, uint64(cmd.YCSB.Limit))
		default:
			// Unknown returns the error for a command that this process does not have.
			err = process.Unknown(cmd)
		}
		r.Calls = cmd.YCSB.Limit
		r.Checksum = c.checksum.Swap(0)
		r.Elapsed = time.Since(began)
		return control.Event{YCSB: &r}, err
	}
	// Serve answers the commands that read m itself, and passes the others to handle.
	return control.Serve(context.Background(), in, out, m, handle)
}

// callEach makes the calls from 0 to n, with the given number of callers. A failure ends them all.
func (c *ordersClient) callEach(
	ctx context.Context, callers int, n uint64, call func(ctx context.Context, i uint64) error,
) error {
	var started atomic.Uint64
	all, ctx := errgroup.WithContext(ctx)
	for range callers {
		all.Go(func() (err error) {
			for i := started.Add(1); i <= n && err == nil; i = started.Add(1) {
				ctx, cancel := context.WithTimeout(ctx, c.deadline)
				err = call(ctx, i-1)
				cancel()
			}
			return err
		})
	}
	return all.Wait()
}

// fill creates about the given number of rows, and returns the number of writing calls. It then
// subscribes to the events of the orders, except with PostgreSQL, whose statistics it refreshes
// instead.
func (c *ordersClient) fill(ctx context.Context, rows int, isPostgres bool) (calls int, err error) {
	calls = rows / shop.RowsPerCustomer / customersPerLoad
	c.customers = uint64(calls * customersPerLoad)
	// Each call creates the customers from From up to To, with their items and orders.
	err = c.callEach(ctx, fillWorkers, uint64(calls), func(ctx context.Context, i uint64) error {
		_, err := c.shop.Load(ctx, &shop.LoadRequest{From: i * customersPerLoad, To: (i + 1) * customersPerLoad})
		return err
	})
	if err != nil {
		return 0, err
	}

	if isPostgres {
		// An empty request runs vacuum analyze, without which a query could scan a whole table.
		_, err = c.shop.Load(ctx, new(shop.LoadRequest))
		return calls, err
	}
	// The stream outlives this command: each later call of place receives from it.
	c.events, err = c.shop.Watch(context.WithoutCancel(ctx), new(shop.WatchRequest))
	return calls, err
}

// place places n further orders, and returns once it has received their events in order.
func (c *ordersClient) place(ctx context.Context, callers int, n uint64) error {
	before := c.placed
	c.placed += n
	received := make(chan error, 1)
	// Each order appends one event, and the events are numbered from 1.
	go func() { received <- c.receive(before+1, before+n) }()

	err := c.callEach(ctx, callers, n, func(ctx context.Context, i uint64) error {
		// NthRequest depends only on its arguments, so every system gets the same orders. The
		// checksum adds up the fields whose sum does not depend on the order of the calls.
		receipt, err := c.shop.Place(ctx, shop.NthRequest(before+i, c.customers))
		c.checksum.Add(receipt.GetTotal() + int64(receipt.GetOrder()))
		return err
	})
	if err != nil {
		return err
	}
	return <-received
}

// readAccounts reads the accounts of n further customers.
func (c *ordersClient) readAccounts(ctx context.Context, callers int, n uint64) error {
	before := c.read
	c.read += n
	return c.callEach(ctx, callers, n, func(ctx context.Context, i uint64) error {
		// NthRequest hashes its number. The complement gives other numbers than place uses, so that
		// the reads do not follow the customers of the orders.
		customer := shop.NthRequest(^(before + i), c.customers).GetCustomer()
		statement, err := c.shop.Account(ctx, &shop.AccountRequest{Customer: customer})
		sum := statement.GetCustomer().GetBalance()
		for _, o := range statement.GetOrders() {
			sum += o.GetTotal()
		}
		c.checksum.Add(sum)
		return err
	})
}

// receive reads the events first to last, and fails if one is missing or out of order. It does
// nothing without a subscription.
func (c *ordersClient) receive(first, last uint64) error {
	for want := first; want <= last && c.events != nil; want++ {
		e, err := c.events.Recv()
		if err != nil {
			return err
		}
		if e.GetNumber() != want {
			return fmt.Errorf("received event %d, want %d", e.GetNumber(), want)
		}
	}
	return nil
}
