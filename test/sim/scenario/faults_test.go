package scenario

import (
	"cmp"
	"context"
	"encoding/json"
	"fmt"
	"io"
	"slices"
	"sync"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/understudy-rpc/understudy"
	"github.com/understudy-rpc/understudy/election"
	"github.com/understudy-rpc/understudy/internal/turn"
	"github.com/understudy-rpc/understudy/replica"
	"github.com/understudy-rpc/understudy/understudytest"
	"github.com/understudy-rpc/understudy/understudytest/simnet"
)

// ledger is a service whose state lists every executed call, so that replicas can be compared even
// if they joined late.
type ledger struct {
	mu      sync.Mutex // guards entries, which tests read too
	entries []entry
}

type entry struct {
	OrderNum uint64
	Name     string
	At       int64
	Effect   string `json:",omitempty"` // result of the call's side effects or nested calls
}

// add appends an entry and returns its 1-based index.
func (l *ledger) add(ctx context.Context, name string) (int64, error) {
	l.mu.Lock()
	defer l.mu.Unlock()
	e := entry{Name: name, At: understudy.Now(ctx).UnixMicro()}
	if t := turn.FromContext(ctx); t != nil {
		e.OrderNum = uint64(t.OrderNum())
	}
	if len(e.Name) > 64 { // truncate large requests
		e.Name = e.Name[:64]
	}
	l.entries = append(l.entries, e)
	return int64(len(l.entries)), nil
}

// recordEffect stores the result of a side effect or nested call in the last entry.
func (l *ledger) recordEffect(result string) {
	l.mu.Lock()
	defer l.mu.Unlock()
	l.entries[len(l.entries)-1].Effect = result
}

func (l *ledger) get(context.Context) int64 {
	l.mu.Lock()
	defer l.mu.Unlock()
	return int64(len(l.entries))
}

func (l *ledger) Snapshot() (func(io.Writer) error, error) {
	l.mu.Lock()
	defer l.mu.Unlock()
	b, err := json.Marshal(l.entries)
	return func(w io.Writer) error {
		_, err := w.Write(b)
		return err
	}, err
}

func (l *ledger) Restore(r io.Reader) error {
	l.mu.Lock()
	defer l.mu.Unlock()
	l.entries = nil
	return json.NewDecoder(r).Decode(&l.entries)
}

func (l *ledger) all() []entry {
	l.mu.Lock()
	defer l.mu.Unlock()
	return slices.Clone(l.entries)
}

func registerLedger(s grpc.ServiceRegistrar) replica.Snapshotter {
	l := &ledger{}
	s.RegisterService(&counterDesc, l)
	return l
}

// load runs clients against a cluster and records their calls.
type load struct {
	t     *testing.T
	c     *understudytest.Cluster
	conns []*grpc.ClientConn
	wg    sync.WaitGroup
	stop  chan struct{}
	pause atomic.Int64 // nanoseconds between two calls of a client

	mu    sync.Mutex
	calls []callRecord
}

type callRecord struct {
	name       string
	result     int64
	err        error
	began, end time.Duration
	readOnly   bool
}

// startLoad starts clients that call in a loop, pausing between calls, until finish is called.
func startLoad(t *testing.T, c *understudytest.Cluster, clients int, pause time.Duration) *load {
	l := &load{t: t, c: c, stop: make(chan struct{})}
	l.setPause(pause)
	for i := range clients {
		l.conns = append(l.conns, c.Dial(fmt.Sprintf("client%d", i)))
	}
	for i, conn := range l.conns {
		l.wg.Go(func() {
			time.Sleep(time.Duration(i) * 37 * time.Microsecond) // stagger the clients
			for k := 0; ; k++ {
				l.call(conn, fmt.Sprintf("client%d call%d", i, k))
				select {
				case <-time.After(time.Duration(l.pause.Load()) + time.Duration(i)*time.Microsecond):
				case <-l.stop:
					return
				}
			}
		})
	}
	return l
}

// setPause changes the pause between calls. Tests lower the load during uneventful periods to run
// faster under the race detector.
func (l *load) setPause(pause time.Duration) { l.pause.Store(int64(pause)) }

var fakeStart = time.Date(2000, 1, 1, 0, 0, 0, 0, time.UTC) // the start of synctest's clock

func (l *load) call(conn *grpc.ClientConn, name string) callRecord {
	m := callRecord{name: name, began: time.Since(fakeStart)}
	m.result, m.err = add(context.Background(), conn, name)
	m.end = time.Since(fakeStart)
	l.mu.Lock()
	defer l.mu.Unlock()
	l.calls = append(l.calls, m)
	return m
}

// read makes and records a read-only call, which returns the number of entries.
func (l *load) read(conn *grpc.ClientConn) callRecord {
	m := callRecord{name: "read", readOnly: true, began: time.Since(fakeStart)}
	m.result, m.err = get(context.Background(), conn)
	m.end = time.Since(fakeStart)
	l.mu.Lock()
	defer l.mu.Unlock()
	l.calls = append(l.calls, m)
	return m
}

func (l *load) finish() {
	close(l.stop)
	l.wg.Wait()
}

// check compares the ledgers of the live replicas with each other and with the recorded calls,
// which may have failed only with the allowed codes. All calls must have returned, and the replicas
// must have caught up.
func (l *load) check(alive []int, allowed ...codes.Code) {
	t := &limitedTB{TB: l.t}
	t.Helper()
	if len(l.calls) == 0 {
		t.Error("no calls were made")
	}
	reference := l.c.State(alive[0]).(interface{ all() []entry }).all()
	for _, i := range alive[1:] {
		if other := l.c.State(i).(interface{ all() []entry }).all(); !slices.Equal(other, reference) {
			at := 0
			for at < min(len(other), len(reference)) && other[at] == reference[at] {
				at++
			}
			t.Errorf("agreement: replica %d has %d entries, replica %d has %d; first mismatch at index %d",
				i, len(other),
				alive[0], len(reference), at)
		}
	}
	index := map[string]int64{}
	last := entry{}
	for k, e := range reference {
		if index[e.Name] != 0 {
			t.Errorf("at-most-once: %q was executed twice", e.Name)
		}
		index[e.Name] = int64(k + 1)
		if e.OrderNum <= last.OrderNum || e.At < last.At {
			t.Errorf("order: %v was executed after %v", e, last)
		}
		last = e
	}
	for _, m := range l.calls {
		name := m.name[:min(len(m.name), 64)]
		switch code := status.Code(m.err); {
		case m.err == nil && !m.readOnly && index[name] != m.result:
			t.Errorf("%q returned index %d, but its index in the ledger is %d", name, m.result, index[name])
		case m.err != nil && !slices.Contains(allowed, code):
			t.Errorf("call %q (%v to %v) failed unexpectedly: %v", name, m.began, m.end, m.err)
		case (code == codes.Unavailable || code == codes.ResourceExhausted) && index[name] != 0:
			t.Errorf("%q was rejected with %v but executed", name, code)
		}
	}
	// A call that returned before another began must be ordered before it.
	byBegin := slices.Clone(l.calls)
	byEnd := slices.Clone(l.calls)
	slices.SortFunc(byBegin, func(a, b callRecord) int { return cmp.Compare(a.began, b.began) })
	slices.SortFunc(byEnd, func(a, b callRecord) int { return cmp.Compare(a.end, b.end) })
	highest := int64(0)
	for _, m := range byBegin {
		for len(byEnd) > 0 && byEnd[0].end < m.began {
			if byEnd[0].err == nil {
				highest = max(highest, byEnd[0].result)
			}
			byEnd = byEnd[1:]
		}
		if m.err == nil && (m.result < highest || m.result == highest && !m.readOnly) { // a read may equal highest
			t.Errorf("%q returned %d, but an earlier call had already returned %d", m.name[:min(len(m.name), 64)],
				m.result, highest)
		}
	}
}

// limitedTB prints only the first five errors.
type limitedTB struct {
	testing.TB
	count int
}

func (b *limitedTB) Errorf(format string, args ...any) {
	b.Helper()
	b.count++
	if b.count <= 5 {
		b.TB.Errorf(format, args...)
	} else {
		b.Fail()
	}
}

// settle stops the load, waits until the live replicas are in-sync and caught up, and runs check.
func (l *load) settle(alive []int, allowed ...codes.Code) {
	l.t.Helper()
	l.finish()
	l.c.AwaitInSync(len(alive))
	l.c.AwaitExecuted()
	l.check(alive, allowed...)
}

var levels = []understudy.Level{understudy.Reflected, understudy.Direct, understudy.Stable}

// steps returns how many fault timings to try: n by default, fewer with -short, or the value of
// UNDERSTUDY_SCHEDULES.
func steps(n int) int {
	if testing.Short() {
		n = max(1, n/4)
	}
	return sampleSetting("UNDERSTUDY_SCHEDULES", n)
}

// forEachLevel runs test in fake time for each level and each k below steps(n). Tests use k to vary
// the timing of a fault.
func forEachLevel(t *testing.T, n int, test func(t *testing.T, level understudy.Level, k int)) {
	for _, level := range levels {
		for k := range steps(n) {
			t.Run(fmt.Sprintf("%v/%d", level, k), func(t *testing.T) {
				t.Parallel()
				synctest.Test(t, func(t *testing.T) { test(t, level, k) })
			})
		}
	}
}

// passive makes replica i passive if bit i is set. Tests pass a loop counter to cover all
// combinations.
func passive(bits int) understudytest.Option {
	return understudytest.EachReplica(func(host string) []replica.Option {
		var i int
		_, _ = fmt.Sscanf(host, "replica%d", &i)
		if bits>>i&1 == 1 {
			return []replica.Option{replica.WithPassive(replica.Warm)}
		}
		return nil
	})
}

func allExcept(n int, except ...int) (rest []int) {
	for i := range n {
		if !slices.Contains(except, i) {
			rest = append(rest, i)
		}
	}
	return rest
}

// spy wraps an election store and runs the won callback when its host wins an election.
type spy struct {
	election.Election
	host string
	won  func(host string)
}

func (s spy) Elect(ctx context.Context, self election.Registration, seen uint64, keeps bool) (uint64, error) {
	epoch, err := s.Election.Elect(ctx, self, seen, keeps)
	if err == nil {
		s.won(s.host)
	}
	return epoch, err
}

// doubleFailure crashes the primary under load, and then its successor, before or after the k-th
// message that the successor sends or receives once elected. It returns the number of such messages
// until the successor was serving.
func doubleFailure(t *testing.T, level understudy.Level, n, k int, before bool) int {
	var mu sync.Mutex
	var second string
	// setting over prevents the second crash
	count := 0
	over := false
	c := understudytest.New(t, n, registerLedger, understudytest.Level(level), understudytest.Logger(verbose),
		passive(k), understudytest.WrapElection(func(host string, e election.Election) election.Election {
			return spy{e, host, func(host string) {
				mu.Lock()
				defer mu.Unlock()
				if second == "" {
					second = host
				}
			}}
		}))
	c.SetMinInSync(1)
	number := func() int {
		var i int
		_, _ = fmt.Sscanf(second, "replica%d", &i)
		return i
	}
	l := startLoad(t, c, 2, 200*time.Microsecond)
	time.Sleep(3 * time.Millisecond)
	c.Network().OnWrite(func(link simnet.Link, _ int) bool {
		mu.Lock()
		defer mu.Unlock()
		if over || second == "" || link.From != second && link.To != second {
			return false
		}
		count++
		if count != k {
			return false
		}
		i := number()
		if before {
			c.Crash(i)
			return true
		}
		go c.Crash(i)
		return false
	})
	c.Crash(0)
	for range 1000 { // until the successor is serving or has crashed
		time.Sleep(20 * time.Microsecond)
		mu.Lock()
		done := second != "" && (c.Replica(number()).Status().Role == replica.RolePrimary || k > 0 && count >= k)
		mu.Unlock()
		if done {
			break
		}
	}
	time.Sleep(400 * time.Microsecond)
	mu.Lock()
	seen := count
	over = true
	mu.Unlock()
	l.finish()
	c.Reap(0)
	dead := []int{0}
	if k > 0 && seen >= k {
		c.Reap(number())
		dead = append(dead, number())
	}
	c.AwaitInSync(n - len(dead))
	c.AwaitExecuted()
	l.check(allExcept(n, dead...))
	return seen
}

// The primary crashes, and then its successor does, before and after each message of the takeover.
func TestSuccessorCrashDuringTakeoverLosesNothing(t *testing.T) {
	stride := 7
	if testing.Short() {
		stride = 31
	}
	stride = sampleSetting("UNDERSTUDY_EVERY", stride)
	for _, level := range levels {
		for _, n := range []int{3, 5} {
			name := fmt.Sprintf("%v/%d replicas", level, n)
			count := 0
			t.Run(name+"/no second crash", func(t *testing.T) {
				synctest.Test(t, func(t *testing.T) { count = doubleFailure(t, level, n, 0, false) })
			})
			for k := 1; k <= count; k += stride {
				for _, before := range []bool{true, false} {
					t.Run(fmt.Sprintf("%s/%d before %v", name, k, before), func(t *testing.T) {
						t.Parallel()
						synctest.Test(t, func(t *testing.T) { doubleFailure(t, level, n, k, before) })
					})
				}
			}
		}
	}
}
