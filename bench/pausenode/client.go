package pausenode

import (
	"context"
	"errors"
	"fmt"
	"io"
	"os"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/protobuf/types/known/wrapperspb"

	"github.com/understudy-rpc/understudy/bench/internal/cli"
	"github.com/understudy-rpc/understudy/bench/internal/stats"
	"github.com/understudy-rpc/understudy/bench/kv"
	"github.com/understudy-rpc/understudy/internal/testutil/process"
	serverclient "github.com/understudy-rpc/understudy/server/client"
)

// The load equals that of a trial of package fleet, in which hashicorp/raft is measured.
const (
	callers      = 16
	think        = 2 * time.Millisecond
	requestBytes = 100
	callTimeout  = 30 * time.Second
)

// A client runs one load at a time.
type client struct {
	conns   []*grpc.ClientConn
	callers [callers]caller
	running sync.WaitGroup
	ending  atomic.Bool
}

// A caller uses a key of its own, and its sessions in turn.
type caller struct {
	key      string
	sessions []kv.KVClient
	writes   int
	calls    []timedCall // of the current load
	err      error
}

type timedCall struct{ began, ended time.Time }

func runClient(cfg config, out io.Writer) error {
	c := new(client)
	for range cfg.sessions {
		conn, err := dial(cfg)
		if err != nil {
			return err
		}
		defer conn.Close()
		c.conns = append(c.conns, conn)
	}

	for i := range c.callers {
		c.callers[i].key = fmt.Sprint(cfg.name, i)
		for j := i % len(c.conns); j < len(c.conns); j += callers {
			c.callers[i].sessions = append(c.callers[i].sessions, kv.NewKVClient(c.conns[j]))
		}
	}
	return process.NewLink[Command, Report](out).Serve(context.Background(), os.Stdin, c.handle)
}

func dial(cfg config) (*grpc.ClientConn, error) {
	if cfg.stock != "" {
		return DialStock(cfg.stock, cfg.group, cfg.tls, grpc.WithUnaryInterceptor(retryUnavailable))
	}
	return serverclient.Config{Etcd: cfg.etcd, TLS: cfg.tls}.Dial(cfg.group)
}

func (c *client) handle(ctx context.Context, cmd Command) (Report, error) {
	switch cmd.Do {
	case DoFill:
		return Report{}, c.fill(ctx, cmd.MiB)
	case DoWrite:
		return Report{}, c.startLoad((*caller).write)
	case DoRead:
		return Report{}, c.startLoad((*caller).read)
	case DoEndLoad:
		return c.endLoad(cmd.Since)
	}
	return Report{}, process.Unknown(cmd)
}

func (c *client) fill(ctx context.Context, mib int) error {
	for i := range int64(mib) {
		if err := c.conns[0].Invoke(ctx, fillMethod, wrapperspb.Int64(i), new(kv.PutReply)); err != nil {
			return err
		}
	}
	return nil
}

// An operation makes one call on a session.
type operation func(*caller, kv.KVClient) error

func (c *client) startLoad(op operation) error {
	// Open the sessions one at a time, because many handshakes at once could evict a backup.
	for i := range c.callers {
		for _, session := range c.callers[i].sessions {
			if err := op(&c.callers[i], session); err != nil {
				return err
			}
		}
	}

	c.ending.Store(false)
	for i := range c.callers {
		c.running.Go(func() { c.callers[i].run(op, &c.ending) })
	}
	return nil
}

// endLoad returns once each caller has made a further call, so it waits for the end of a pause. It
// fails unless each write was executed exactly once.
func (c *client) endLoad(since time.Time) (Report, error) {
	c.ending.Store(true)
	c.running.Wait()

	var latencies []time.Duration
	for i := range c.callers {
		caller := &c.callers[i]
		if err := errors.Join(caller.err, caller.read(caller.sessions[0])); err != nil {
			return Report{}, err
		}
		for _, call := range caller.calls {
			if call.ended.After(since) {
				latencies = append(latencies, call.ended.Sub(call.began))
			}
		}
	}

	slices.Sort(latencies)
	return Report{P50: stats.Quantile(latencies, 0.5), P99: stats.Quantile(latencies, 0.99),
		Slowest: slices.Max(latencies)}, nil
}

// run makes calls until one fails, or one that began after ending was set has succeeded.
func (c *caller) run(op operation, ending *atomic.Bool) {
	c.calls = nil
	for {
		isLast := ending.Load()
		began := time.Now()
		c.err = op(c, c.sessions[len(c.calls)%len(c.sessions)])
		c.calls = append(c.calls, timedCall{began, time.Now()})
		if isLast || c.err != nil {
			return
		}
		time.Sleep(think)
	}
}

func (c *caller) write(session kv.KVClient) error {
	ctx, cancel := context.WithTimeout(context.Background(), callTimeout)
	defer cancel()
	c.writes++
	_, err := session.Put(ctx, &kv.Record{Key: c.key, Value: make([]byte, requestBytes)})
	return err
}

func (c *caller) read(session kv.KVClient) error {
	ctx, cancel := context.WithTimeout(context.Background(), callTimeout)
	defer cancel()
	r, err := session.Get(ctx, &kv.GetRequest{Key: c.key})
	if err != nil {
		return err
	}
	got := string(r.GetValue())
	return cli.ErrorIf(got != fmt.Sprint(c.writes), "the key %s has %s writes, want %d", c.key, got, c.writes)
}
