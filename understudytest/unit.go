package understudytest

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"log/slog"
	"math"
	"slices"
	"sync"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"google.golang.org/grpc"

	"github.com/understudy-rpc/understudy/internal/replay"
	"github.com/understudy-rpc/understudy/replica"
)

// A Unit is a group of one replica, for unit tests. Its handlers run as they do in production. In
// addition, the test can use its rows, advance its clock, and call its internal methods:
//
//	synctest.Test(t, func(t *testing.T) {
//		u := understudytest.NewUnit(t, register, understudytest.Tables(accounts))
//		client := pb.NewBankClient(u.Dial("client"))
//		...
//	})
//
// A timer or a task that fails also fails the test, unless [Unit.Advance] returns its error.
type Unit struct {
	// Cluster is the unit's group, for example for [Beside], or for the status of replica 0.
	Cluster *Cluster

	hooks    replay.Hooks
	rows     testRows
	failures timerFailures
	logLevel slog.LevelVar // of the default logger
}

// NewUnit is like [New] for one replica, with two other defaults: all callers have the principal
// replica.Anonymous, so that they can send idempotency keys, and errors such as a handler's panic
// are logged to the test's output.
func NewUnit[R Register](t testing.TB, register R, opts ...Option) *Unit {
	t.Helper()
	u := new(Unit)

	// This runs after the replica has stopped, because cleanups run in reverse order.
	t.Cleanup(func() {
		if err := u.failures.take(); err != nil {
			t.Errorf("%v; if the test expects that, receive the error from Unit.Advance", err)
		}
	})

	u.logLevel.Set(slog.LevelError)
	defaults := []Option{
		ReplicaOptions(replica.WithPrincipal(replica.Anonymous)),
		Logger(slog.New(slog.NewTextHandler(t.Output(), &slog.HandlerOptions{Level: &u.logLevel}))),
	}
	c := New(t, 1, register, slices.Concat(defaults, opts, []Option{u.attach})...)
	c.await("the replica to be ready", func() bool { return c.Replica(0).Status().NotReadyReason == "" })
	u.rows.start(t, u.hooks.Primary.Rows(), c.units.now)
	return u
}

// StartUnit is like [NewUnit] for a unit that runs r.
func (r Release) StartUnit(t testing.TB, opts ...Option) *Unit {
	t.Helper()
	var unused registration // the replica runs a release
	return NewUnit(t, unused, append(slices.Clip(opts), r.apply)...)
}

// attach is the last option of the unit's cluster, because [Beside] replaces c.units.
func (u *Unit) attach(c *Cluster) {
	u.Cluster = c
	c.units.all = append(c.units.all, u)
	c.wall = func(string) func() time.Time { return c.units.now }
	c.unitHooks = &u.hooks
	u.hooks = replay.Hooks{OnTimer: u.failures.record, AllowsInternal: true, RunsTwice: c.runsTwice}
	c.outer = []grpc.DialOption{
		grpc.WithChainUnaryInterceptor(u.rows.interceptUnary),
		grpc.WithChainStreamInterceptor(u.rows.interceptStream),
	}
}

// Dial connects a client on the named host; see [Cluster.Dial].
func (u *Unit) Dial(host string, opts ...grpc.DialOption) *grpc.ClientConn {
	u.Cluster.t.Helper()
	return u.Cluster.Dial(host, opts...)
}

// Context returns a context on the replica's rows, with which the test can prepare and read them,
// as with [Context]. [understudy.Now] returns the unit's time.
//
// The context's writes commit in [Unit.Advance], and when the test next uses one of the unit's
// connections. They bypass the log, so do not restart the replica or add another afterwards. Do not
// use the context while another goroutine makes calls.
func (u *Unit) Context() context.Context { return u.rows.ctx }

const (
	// settleTime is how long Advance sleeps before it skips any time, and how long it then waits
	// for each timer or task to end. It is the timeout of a task's attempt.
	settleTime = time.Minute
	// skipMargin is the time before a timer that Advance does not skip. It exceeds the interval at
	// which a primary reads its clock, so that the timer fires on time.
	skipMargin = 150 * time.Millisecond
)

// Advance lets d pass, for this unit and those that are [Beside] it. Meanwhile timers fire at their
// times, tasks run, TTLs end, one-way calls arrive, and ordered streams time out in
// understudy.Wait. When it returns, every goroutine of the bubble is blocked.
//
// It returns the first error of a timer or a task since the previous Advance, or nil, and drops the
// later errors. A failure does not stop the clock, so the group retries as usual. A timer that
// fires 10,000 times at one instant counts as failed.
//
// For the first minute, Advance sleeps. It then skips the time in which nothing is due, so a month
// costs little more. Skipped time passes for understudy.Now, but not for package time, and hence
// not for deadlines, understudy.RetryOnChange, live reads and a [Cluster] that is no unit. Use
// time.Sleep for those, and for a side effect that takes more than a minute.
func (u *Unit) Advance(d time.Duration) error {
	s := u.Cluster.units
	for _, unit := range s.all {
		unit.rows.commit()
	}

	end := s.now().Add(d)
	s.sleep(min(d, settleTime))
	for s.now().Before(end) {
		s.settle(end)
		s.goToNextStop(end)
	}

	var err error
	for _, unit := range s.all {
		err = cmp.Or(err, unit.failures.take())
	}
	return err
}

// units holds the units on one network, which share a wall clock.
type units struct {
	all     []*Unit
	skipped atomic.Int64 // a time.Duration
}

func (s *units) now() time.Time { return time.Now().Add(time.Duration(s.skipped.Load())) }

// schedule returns the time of the units' next timer or timeout, in Unix microseconds. isBusy
// reports that a timer, a task or a one-way call is in progress.
func (s *units) schedule() (nextUs int64, isBusy bool) {
	nextUs = math.MaxInt64
	for _, u := range s.all {
		dueUs, hasWork := u.hooks.Primary.Schedule()
		nextUs = min(nextUs, dueUs)
		isBusy = isBusy || hasWork
	}
	return nextUs, isBusy
}

// sleep lets d pass, and waits for the work that is due at that instant.
func (s *units) sleep(d time.Duration) {
	time.Sleep(d)
	synctest.Wait()

	// A primary measures in microseconds, so it may wake a fraction of one after a timer's time.
	if nextUs, _ := s.schedule(); nextUs <= s.now().UnixMicro() {
		time.Sleep(time.Microsecond)
		synctest.Wait()
	}
}

// nextStop returns the time of the next timer or timeout, or end if that is earlier. It ignores a
// time that has passed, as when a replica cannot write, because Advance would never get beyond it.
func (s *units) nextStop(end time.Time) time.Time {
	nextUs, _ := s.schedule()
	if nextUs <= s.now().UnixMicro() || nextUs >= end.UnixMicro() {
		return end
	}
	return time.UnixMicro(nextUs)
}

// goToNextStop lets the time until nextStop pass, and skips most of it.
func (s *units) goToNextStop(end time.Time) {
	next := s.nextStop(end)
	s.skip(next.Sub(s.now()) - skipMargin)
	s.sleep(next.Sub(s.now()))
}

// settle sleeps while the units are busy, because their work may set a timer that a skip would
// pass. It gives up once they have executed nothing for settleTime, because a callee may be down
// for the rest of the test.
func (s *units) settle(end time.Time) {
	var executed uint64
	var giveUpAt time.Time
	for s.now().Before(end) {
		if _, isBusy := s.schedule(); !isBusy {
			return
		}

		if s.now().After(giveUpAt) {
			previous := executed
			executed = s.countExecuted()
			if !giveUpAt.IsZero() && executed == previous {
				return
			}
			giveUpAt = s.now().Add(settleTime)
		}
		s.sleep(min(skipMargin, end.Sub(s.now())))
	}
}

// countExecuted returns the total number of log entries that the units have executed. It omits a
// unit whose timer fires without end, or settle would sleep through a whole month.
func (s *units) countExecuted() (n uint64) {
	for _, u := range s.all {
		if !u.failures.hasEndless() {
			n += u.Cluster.Replica(0).Status().Executed
		}
	}
	return n
}

// skip advances the clock by d, if that is positive. All other goroutines must be blocked.
func (s *units) skip(d time.Duration) {
	if d <= 0 {
		return
	}
	s.skipped.Add(int64(d))
	for _, u := range s.all {
		u.hooks.Primary.SkipTime(d)
	}
}

// maxFirings limits how often one timer may fire without the clock advancing.
const maxFirings = 10_000

// timerFailures collects the failures of a unit's timers and tasks. It is safe for concurrent use.
type timerFailures struct {
	mu      sync.Mutex
	first   error // since the last call of take
	instant time.Time
	firings map[timerID]int // at that instant
	endless timerID         // the timer that has reached maxFirings
}

type timerID struct{ name, key string }

// record implements replay.Hooks.OnTimer.
func (f *timerFailures) record(name, key string, err error) {
	// Fake time advances only while all goroutines are blocked, so an endless series of firings
	// would hang the test.
	if f.add(timerID{name, key}, err) {
		time.Sleep(time.Second)
	}
}

func (f *timerFailures) add(id timerID, err error) (isEndless bool) {
	f.mu.Lock()
	defer f.mu.Unlock()

	if now := time.Now(); !now.Equal(f.instant) {
		f.instant = now
		f.firings = map[timerID]int{}
	}
	f.firings[id]++
	if f.firings[id] == maxFirings {
		f.endless = id
		err = errors.New("it keeps the clock from advancing; set it to a time after understudy.Now")
	}

	if err != nil && f.first == nil {
		f.first = fmt.Errorf("understudytest: timer or task %q of key %q has failed: %w", id.name, id.key, err)
	}
	return f.endless == id
}

// hasEndless reports whether a timer has reached maxFirings.
func (f *timerFailures) hasEndless() bool {
	f.mu.Lock()
	defer f.mu.Unlock()
	return f.endless != timerID{}
}

// take returns the first failure since its last call, or nil.
func (f *timerFailures) take() error {
	f.mu.Lock()
	defer f.mu.Unlock()
	err := f.first
	f.first = nil
	return err
}
