package main

import (
	"context"
	"fmt"
	"io"
	"math/rand/v2"
	"os"
	"os/signal"
	"runtime"
	"slices"
	"sync"
	"time"

	"google.golang.org/protobuf/proto"

	"github.com/understudy-rpc/understudy/bench/counter"
	"github.com/understudy-rpc/understudy/internal/testutil/process"
)

const (
	keys       = 1024
	maxDelta   = 100
	minRequest = 16 // encoded size of a request without padding
)

// clientMain runs the client subcommand, which generates load on request until stdin is closed.
func clientMain(cfg clientConfig, in io.Reader, out io.Writer) error {
	signal.Ignore(os.Interrupt) // the parent process handles Ctrl-C
	defer runtime.KeepAlive(newBallast(cfg.ballast))
	s, _ := findSystem(cfg.system)
	if s.workload.kv {
		return ycsbClientMain(s, cfg, in, out)
	}
	m := newMeter(cfg.delay)
	var clients []counter.CounterClient
	var streams []counter.StreamsClient
	for i := range cfg.sessions * cfg.groups {
		connCfg := cfg
		connCfg.group = groupName(cfg.group, i%cfg.groups)
		var stubs []counter.CounterClient // one per server if the client retries by itself, otherwise one
		for j := range cfg.servers {
			if j > 0 && (!s.raft || cfg.attempt == 0) {
				break
			}
			connCfg.servers = cfg.servers[j:]
			conn, err := s.dial(connCfg, m)
			if err != nil {
				return err
			}
			defer conn.Close()
			stubs = append(stubs, counter.NewCounterClient(conn))
			if cfg.streams && j == 0 {
				streams = append(streams, counter.NewStreamsClient(conn))
			}
		}
		if len(stubs) > 1 {
			stubs[0] = &retryingClient{servers: slices.Clone(stubs), attempt: cfg.attempt}
		}
		clients = append(clients, stubs[0])
	}
	l := newLoad(clients, cfg)
	l.streams = streams
	l.ownKeys = s.workload.keyPerCaller
	l.hotKey = s.workload.hotKey
	return serve(context.Background(), in, out, m, l.handle)
}

// load runs callers that each keep one call in flight and use the connections round-robin. Only one
// window may run at a time.
type load struct {
	clients     []counter.CounterClient
	streams     []counter.StreamsClient // on the same connections as clients; empty for unary load
	slowReaders []context.CancelFunc    // cancel the streams opened by setSlowReaders
	deadline    time.Duration
	think       time.Duration // pause after each call
	ownKeys     bool          // each caller always uses the key with its index
	hotKey      bool          // all calls use the first key
	padding     []byte
	callers     []*caller // kept across windows to reuse their latency buffers
	gaps        gapTracker
}

type caller struct {
	index     int
	random    *rand.Rand
	next      int     // index of the next client, modulo their number
	stream    *stream // nil for unary load
	latencies []time.Duration
	sum       int64
	last      time.Time
}

// loadReport holds the client's measurements for one window.
type loadReport struct {
	Calls   int           `json:"calls"`
	Sum     int64         `json:"sum"` // sum of the calls' deltas
	Elapsed time.Duration `json:"elapsed"`
	P50     time.Duration `json:"p50"`
	P99     time.Duration `json:"p99"`
	Max     time.Duration `json:"max"`
}

func newLoad(clients []counter.CounterClient, cfg clientConfig) *load {
	l := &load{clients: clients, deadline: cfg.deadline, think: cfg.think}
	l.padding = make([]byte, max(0, cfg.request-proto.Size(&counter.AddRequest{Key: key(0), Delta: 1})-2))
	return l
}

func key(n int) string { return fmt.Sprintf("account-%04d", n) }

func (l *load) handle(ctx context.Context, c command) (event, error) {
	switch c.Do {
	case doLoad:
	case doOffer:
		return event{Open: new(l.offer(ctx, c.Open))}, nil
	case doGap:
		r := l.gap(ctx, c.Callers, c.For)
		return event{Gap: &r}, nil
	case doSetFaultTime:
		l.gaps.faultAt.Store(&c.At)
		return event{}, nil
	case doSlowReaders:
		return event{}, l.setSlowReaders(c.Callers)
	case doProgress:
		return event{Calls: int(l.gaps.calls.Load())}, nil
	default:
		return event{}, process.Unknown(c)
	}
	r, err := l.run(ctx, c.Callers, c.For)
	return event{Load: &r}, err
}

// run generates load for d. No faults are injected here, so any failed call aborts the run.
func (l *load) run(ctx context.Context, callers int, d time.Duration) (loadReport, error) {
	l.grow(callers)
	if err := l.openStreams(callers); err != nil {
		return loadReport{}, err
	}
	ctx, cancel := context.WithCancelCause(ctx)
	defer cancel(nil)
	started := time.Now()
	end := started.Add(d)
	var wg sync.WaitGroup
	for _, c := range l.callers[:callers] {
		wg.Go(func() {
			if err := l.call(ctx, c, callers, end); err != nil {
				cancel(err)
			}
		})
	}
	wg.Wait()
	if err := context.Cause(ctx); err != nil {
		return loadReport{}, err
	}
	return summary(started, l.callers[:callers]), nil
}

// grow ensures that at least the given number of callers exist.
func (l *load) grow(callers int) {
	for len(l.callers) < callers {
		i := len(l.callers)
		l.callers = append(l.callers, &caller{index: i, random: rand.New(rand.NewPCG(1, uint64(i))), next: i})
	}
}

// next returns a caller's next connection and request. Together the callers cover all connections.
func (l *load) next(c *caller, callers int) (counter.CounterClient, *counter.AddRequest) {
	client := l.clients[c.next%len(l.clients)]
	if c.stream != nil {
		client = c.stream
	}
	c.next += callers
	k := c.random.IntN(keys)
	if l.ownKeys {
		k = c.index % keys
	}
	return client, &counter.AddRequest{Key: l.keyOf(k), Delta: 1 + c.random.Int64N(maxDelta), Padding: l.padding}
}

// call runs one caller's closed loop and makes at least one call. It continues past end until every
// connection has been used twice, so that all connection setup falls in the first warm-up.
func (l *load) call(ctx context.Context, c *caller, callers int, end time.Time) error {
	c.latencies = c.latencies[:0]
	c.sum = 0
	for c.last = time.Now(); len(c.latencies) == 0 || c.last.Add(l.think).Before(end) || c.next < 2*len(l.clients); {
		client, r := l.next(c, callers)
		started := time.Now()
		if err := l.add(ctx, client, r); err != nil {
			return err
		}
		c.sum += r.GetDelta()
		c.last = time.Now()
		c.latencies = append(c.latencies, c.last.Sub(started))
		if l.think > 0 {
			if err := pause(ctx, l.think); err != nil {
				return err
			}
		}
	}
	return nil
}

var keyNames = func() (names [keys]string) {
	for i := range names {
		names[i] = key(i)
	}
	return names
}()

// pause sleeps for d. It returns an error if ctx is done first.
func pause(ctx context.Context, d time.Duration) error {
	select {
	case <-time.After(d):
		return nil
	case <-ctx.Done():
		return context.Cause(ctx)
	}
}

func (l *load) add(ctx context.Context, client counter.CounterClient, r *counter.AddRequest) error {
	if l.deadline > 0 && len(l.streams) == 0 { // stream messages have no individual deadline
		var cancel context.CancelFunc
		ctx, cancel = context.WithTimeout(ctx, l.deadline)
		defer cancel()
	}
	_, err := client.Add(ctx, r)
	return err
}

// summary merges the callers' results and computes exact latency quantiles.
func summary(started time.Time, callers []*caller) loadReport {
	var all []time.Duration
	var r loadReport
	last := started
	for _, c := range callers {
		all = append(all, c.latencies...)
		r.Sum += c.sum
		if c.last.After(last) {
			last = c.last
		}
	}
	slices.Sort(all)
	r.Calls, r.Elapsed = len(all), last.Sub(started)
	r.P50, r.P99, r.Max = quantile(all, 0.50), quantile(all, 0.99), quantile(all, 1)
	return r
}

// quantile returns the nearest-rank q-quantile, or 0 if sorted is empty.
func quantile(sorted []time.Duration, q float64) time.Duration {
	if len(sorted) == 0 {
		return 0
	}
	i := int(q*float64(len(sorted))+0.999999) - 1
	return sorted[min(max(i, 0), len(sorted)-1)]
}
