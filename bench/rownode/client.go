package rownode

import (
	"context"
	"io"
	"math/rand/v2"
	"os"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/credentials/insecure"
	"google.golang.org/protobuf/types/known/wrapperspb"

	"github.com/understudy-rpc/understudy/bench/internal/stats"
	"github.com/understudy-rpc/understudy/bench/kv"
	"github.com/understudy-rpc/understudy/bench/meter"
	"github.com/understudy-rpc/understudy/interceptor"
	"github.com/understudy-rpc/understudy/internal/testutil/process"
)

const (
	fillWorkers = 4
	loadWorkers = 512 // an update that finds none free waits, which counts towards its latency
	callTimeout = time.Minute
)

type client struct {
	conn      *grpc.ClientConn
	ballast   []byte
	loadEnded atomic.Bool
}

func runClient(cfg config, out io.Writer) error {
	conn, err := grpc.NewClient("replicated://"+cfg.target,
		append(interceptor.DialOptions(), grpc.WithTransportCredentials(insecure.NewCredentials()))...)
	if err != nil {
		return err
	}
	defer conn.Close()

	c := &client{conn: conn, ballast: meter.NewBallast(true)}
	return process.NewLink[Command, Report](out).Serve(context.Background(), os.Stdin, c.handle)
}

func (c *client) handle(ctx context.Context, cmd Command) (Report, error) {
	switch cmd.Do {
	case DoFill:
		return c.fill(ctx, cmd.Rows)
	case DoLoad:
		return c.load(ctx, cmd.Rows, cmd.Rate)
	case DoEndLoad:
		c.loadEnded.Store(true)
		return Report{}, nil
	}
	return Report{}, process.Unknown(cmd)
}

func (c *client) call(ctx context.Context, method string, request any) error {
	ctx, cancel := context.WithTimeout(ctx, callTimeout)
	defer cancel()
	return c.conn.Invoke(ctx, method, request, new(kv.PutReply))
}

func (c *client) fill(ctx context.Context, rows int) (Report, error) {
	ctx, cancel := context.WithCancelCause(ctx)
	defer cancel(nil)

	var created atomic.Int64
	var workers sync.WaitGroup
	for worker := range fillWorkers {
		workers.Go(func() {
			for first := worker * BatchRows; first < rows; first += fillWorkers * BatchRows {
				if err := c.call(ctx, fillMethod, wrapperspb.Int64(int64(first))); err != nil {
					if !strings.Contains(err.Error(), "state quota exceeded") {
						cancel(err)
					}
					return
				}
				created.Add(BatchRows)
			}
		})
	}
	workers.Wait()
	return Report{Rows: int(created.Load())}, context.Cause(ctx)
}

// load updates random rows at the times of a Poisson process. A latency counts from that time, so
// a stall of the group does not hide the updates that it delays.
func (c *client) load(ctx context.Context, rows int, rate float64) (Report, error) {
	ctx, cancel := context.WithCancelCause(ctx)
	defer cancel(nil)
	update := func() {
		if err := c.call(ctx, updateMethod, newRow(rand.IntN(rows), rand.Uint32())); err != nil {
			cancel(err)
		}
	}
	update() // opens the session

	arrivals := make(chan time.Time)
	latencies := make([][]time.Duration, loadWorkers)
	var workers sync.WaitGroup
	for i := range loadWorkers {
		workers.Go(func() {
			for at := range arrivals {
				update()
				latencies[i] = append(latencies[i], time.Since(at))
			}
		})
	}

	for at := time.Now(); ctx.Err() == nil && !c.loadEnded.Load(); {
		time.Sleep(time.Until(at))
		arrivals <- at
		at = at.Add(time.Duration(rand.ExpFloat64() / rate * float64(time.Second)))
	}
	close(arrivals)
	workers.Wait()

	all := slices.Concat(latencies...)
	slices.Sort(all)
	return Report{P99: stats.Quantile(all, 0.99)}, context.Cause(ctx)
}
