package client

import (
	"bytes"
	"context"
	"fmt"
	"io"
	"math/rand"
	"slices"
	"sync"
	"time"

	"github.com/pingcap/go-ycsb/pkg/generator"

	"github.com/understudy-rpc/understudy/bench/control"
	"github.com/understudy-rpc/understudy/bench/kv"
	"github.com/understudy-rpc/understudy/bench/meter"
	"github.com/understudy-rpc/understudy/bench/system"
	"github.com/understudy-rpc/understudy/internal/testutil/process"
)

const (
	fillBatch   = 100 // records per PutAll; etcd allows 128
	fillWorkers = 4
)

// ycsbClient generates YCSB's load. Only one window may run at a time.
type ycsbClient struct {
	kv       kv.KVClient
	deadline time.Duration
	random   *rand.Rand
	value    []byte
}

// operation is a read or an update of one record.
type operation struct {
	key      string
	read     bool
	intended time.Time // when it should start
}

// ycsbClientMain is Main for the systems with the KV service.
func ycsbClientMain(s system.System, cfg clientConfig, in io.Reader, out io.Writer) error {
	m := meter.New(cfg.delay)
	conn, err := s.Dial(cfg.target, m)
	if err != nil {
		return err
	}
	defer conn.Close()
	c := &ycsbClient{kv: kv.NewKVClient(conn), deadline: cfg.deadline, random: rand.New(rand.NewSource(1)),
		value: make([]byte, system.RecordSize)}
	c.random.Read(c.value)
	return control.Serve(context.Background(), in, out, m,
		func(ctx context.Context, cmd control.Command) (control.Event, error) {
			var r control.YCSBReport
			var err error
			switch cmd.Do {
			case control.DoFill:
				r.Writes, err = c.fill(ctx, cmd.YCSB.Records)
			case control.DoLoad:
				r, err = c.run(ctx, cmd.YCSB, cmd.For)
			default:
				err = process.Unknown(cmd)
			}
			return control.Event{YCSB: &r}, err
		})
}

func recordKey(n int64) string { return fmt.Sprintf("user%010d", n) }

// fill writes all records, and returns the number of calls.
func (c *ycsbClient) fill(ctx context.Context, records int) (calls int, err error) {
	ctx, cancel := context.WithCancelCause(ctx)
	defer cancel(nil)
	var wg sync.WaitGroup
	for worker := range fillWorkers {
		wg.Go(func() {
			for first := worker * fillBatch; first < records; first += fillWorkers * fillBatch {
				batch := new(kv.Records)
				for n := first; n < min(first+fillBatch, records); n++ {
					batch.Records = append(batch.Records, &kv.Record{Key: recordKey(int64(n)), Value: c.value})
				}
				if _, err := c.kv.PutAll(ctx, batch); err != nil {
					cancel(err)
					return
				}
			}
		})
	}
	wg.Wait()
	return (records + fillBatch - 1) / fillBatch, context.Cause(ctx)
}

// run offers load for d, and returns when every operation has finished. Any failure aborts it.
func (c *ycsbClient) run(ctx context.Context, l control.YCSBLoad, d time.Duration) (control.YCSBReport, error) {
	ctx, cancel := context.WithCancelCause(ctx)
	defer cancel(nil)
	queue := make(chan operation, int(2*l.Rate*d.Seconds())) // never fills up in an open loop
	workers := make([]*caller, system.YCSBWorkers)
	var wg sync.WaitGroup
	for i := range workers {
		w := new(caller)
		workers[i] = w
		wg.Go(func() {
			for op := range queue {
				if err := c.do(ctx, op); err != nil {
					cancel(err)
				}
				w.last = time.Now()
				w.latencies = append(w.latencies, w.last.Sub(op.intended))
			}
		})
	}
	started := time.Now()
	writes := c.offer(ctx, queue, l, started, d)
	close(queue)
	wg.Wait()
	workers = slices.DeleteFunc(workers, func(w *caller) bool { return len(w.latencies) == 0 })
	return control.YCSBReport{LoadReport: summary(started, workers), Writes: writes}, context.Cause(ctx)
}

// offer queues operations at the times of a Poisson process, whether or not earlier ones have
// finished. It returns the number of updates.
func (c *ycsbClient) offer(
	ctx context.Context, queue chan<- operation, l control.YCSBLoad, at time.Time, d time.Duration,
) (writes int) {
	keys := generator.NewScrambledZipfian(0, int64(l.Records-1), generator.ZipfianConstant)
	for n, end := 0, at.Add(d); at.Before(end) && ctx.Err() == nil && (l.Limit == 0 || n < l.Limit); n++ {
		op := operation{key: recordKey(keys.Next(c.random)), read: c.random.Float64() < l.Reads, intended: at}
		if !op.read {
			writes++
		}
		time.Sleep(time.Until(at))
		queue <- op
		if l.Rate == 0 {
			at = time.Now()
		} else {
			at = at.Add(time.Duration(c.random.ExpFloat64() / l.Rate * float64(time.Second)))
		}
	}
	return writes
}

func (c *ycsbClient) do(ctx context.Context, op operation) error {
	ctx, cancel := context.WithTimeout(ctx, c.deadline)
	defer cancel()
	if !op.read {
		_, err := c.kv.Put(ctx, &kv.Record{Key: op.key, Value: c.value})
		return err
	}
	r, err := c.kv.Get(ctx, &kv.GetRequest{Key: op.key})
	if err == nil && (r.GetKey() != op.key || !bytes.Equal(r.GetValue(), c.value)) {
		return fmt.Errorf("get %s: received record %q with %d bytes", op.key, r.GetKey(), len(r.GetValue()))
	}
	return err
}
