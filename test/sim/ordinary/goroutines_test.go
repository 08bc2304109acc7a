package ordinary

import (
	"context"
	"fmt"
	"log/slog"
	"maps"
	"math/rand/v2"
	"runtime"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/anishathalye/porcupine"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/types/known/typepb"
	"google.golang.org/protobuf/types/known/wrapperspb"

	"github.com/understudy-rpc/understudy"
	"github.com/understudy-rpc/understudy/replica"
	"github.com/understudy-rpc/understudy/understudytest"
)

const keptEvents = 3

var (
	events  = understudy.NewTopic[*wrapperspb.UInt64Value]("events", "value", keptEvents)
	cells   = understudy.NewTable[*typepb.Field]("cells")
	byValue = understudy.NewIndex(cells, 1, "number")
	total   = understudy.NewSum(cells, 1, func(_ understudy.Path, row *typepb.Field) (string, int64, bool) {
		return "all", int64(row.GetNumber()), true
	})
	flag = understudy.NewMigration("flag")
)

// A yieldingContext lets other goroutines run whenever an operation looks up its transaction or the
// time. The steps of two operations then interleave even on one processor.
type yieldingContext struct{ context.Context }

func (c yieldingContext) Value(key any) any {
	runtime.Gosched()
	return c.Context.Value(key)
}

// A serialState is what the operations on the key "ann" have left, if they run one at a time. A
// time is in hours after understudy.Now, and 0 means none.
type serialState struct {
	value, expiry int32  // of the row
	due           int32  // of the timer
	first, last   uint64 // the events that are kept
	deleted       uint64 // the highest number that Topic.Delete has removed
	task          int    // the last round that has started its task
}

// A serialStep reports whether an operation could have got its result in s, and applies it to s.
type serialStep func(s *serialState) bool

// An operation runs in one goroutine. n is positive and unique, and round starts at 1.
type operation func(ctx context.Context, n int32, round int) serialStep

func hoursAhead(ctx context.Context, at time.Time, ok bool) int32 {
	if !ok {
		return 0
	}
	return int32(at.Sub(understudy.Now(ctx)).Round(time.Hour) / time.Hour)
}

func hasValue(value int32) serialStep { return func(s *serialState) bool { return s.value == value } }

func hasExpiry(ctx context.Context, at time.Time, ok bool) serialStep {
	hours := hoursAhead(ctx, at, ok)
	return func(s *serialState) bool { return s.expiry == hours }
}

// change returns the step of an operation that has no result.
func change(f func(*serialState)) serialStep {
	return func(s *serialState) bool {
		f(s)
		return true
	}
}

const cell = "ann/cell"

// operations has every exported operation, by the object that it uses. A read-only method can make
// those whose names start with "read".
var operations = map[string]map[string]operation{
	"row": {
		"Put": func(ctx context.Context, n int32, _ int) serialStep {
			cells.Put(ctx, cell, &typepb.Field{Number: n})
			return change(func(s *serialState) { s.value, s.expiry = n, 0 })
		},
		"Put TTL": func(ctx context.Context, n int32, _ int) serialStep {
			cells.Put(ctx, cell, &typepb.Field{Number: n}, understudy.TTL(time.Duration(n)*time.Hour))
			return change(func(s *serialState) { s.value, s.expiry = n, n })
		},
		"Put KeepTTL": func(ctx context.Context, n int32, _ int) serialStep {
			cells.Put(ctx, cell, &typepb.Field{Number: n}, understudy.KeepTTL())
			return change(func(s *serialState) { s.value = n })
		},
		"Delete": func(ctx context.Context, _ int32, _ int) serialStep {
			cells.Delete(ctx, cell)
			return change(func(s *serialState) { s.value, s.expiry = 0, 0 })
		},
		"read Get": func(ctx context.Context, _ int32, _ int) serialStep {
			row, _ := cells.Get(ctx, cell)
			return hasValue(row.GetNumber())
		},
		"read Scan": func(ctx context.Context, _ int32, _ int) serialStep {
			for _, row := range cells.Scan(ctx, "ann") {
				return hasValue(row.GetNumber())
			}
			return hasValue(0)
		},
		"read Index.Scan": func(ctx context.Context, _ int32, _ int) serialStep {
			for _, row := range byValue.Scan(ctx, "ann") {
				return hasValue(row.GetNumber())
			}
			return hasValue(0)
		},
		"read Page": func(ctx context.Context, _ int32, _ int) serialStep {
			page, _ := cells.Page(ctx, "ann", 1, "")
			return hasValue(append(page, nil)[0].GetNumber())
		},
		"read Index.Page": func(ctx context.Context, _ int32, _ int) serialStep {
			page, _ := byValue.Page(ctx, "ann", 1, "")
			return hasValue(append(page, nil)[0].GetNumber())
		},
		"read Sum": func(ctx context.Context, _ int32, _ int) serialStep { // Get calls Scan
			return hasValue(int32(total.Get(ctx, "ann", "all").Sum))
		},
		"read ScanKeys": func(ctx context.Context, _ int32, _ int) serialStep {
			for range cells.ScanKeys(ctx, "ann") {
				return func(s *serialState) bool { return s.value != 0 }
			}
			return hasValue(0)
		},
		"read Index.ScanKeys": func(ctx context.Context, _ int32, _ int) serialStep {
			for range byValue.ScanKeys(ctx, "ann") {
				return func(s *serialState) bool { return s.value != 0 }
			}
			return hasValue(0)
		},
		"read Expiry": func(ctx context.Context, _ int32, _ int) serialStep {
			at, ok := cells.Expiry(ctx, cell)
			return hasExpiry(ctx, at, ok)
		},
		"TTLOf": func(ctx context.Context, n int32, _ int) serialStep {
			own := understudy.Key("ann", "copy", n)
			rows.Put(ctx, own, new(text), cells.TTLOf(ctx, cell))
			at, ok := rows.Expiry(ctx, own)
			return hasExpiry(ctx, at, ok)
		},
	},
	"topic": {
		"Append":     appendEvent,
		"Append too": appendEvent,
		"Delete": func(ctx context.Context, _ int32, _ int) serialStep {
			events.Delete(ctx, "ann")
			return change(func(s *serialState) { s.deleted, s.first, s.last = max(s.deleted, s.last), 0, 0 })
		},
		"read Last": func(ctx context.Context, _ int32, _ int) serialStep {
			last := events.Last(ctx, "ann")
			return func(s *serialState) bool { return s.last == last }
		},
		"read Next": func(ctx context.Context, _ int32, _ int) serialStep {
			oldest, err := events.Next(ctx, "ann", 0)
			return func(s *serialState) bool { return err == nil && s.first == oldest.GetValue() }
		},
		"At": func(ctx context.Context, _ int32, _ int) serialStep {
			number := events.Last(ctx, "ann")
			event, _ := events.At(ctx, "ann", number)
			return func(s *serialState) bool {
				if event == nil { // a number that follows a jump is not found either
					return number <= s.first || number > s.last
				}
				return s.first <= event.GetValue() && event.GetValue() <= s.last
			}
		},
	},
	"timer": {
		"Set": func(ctx context.Context, n int32, _ int) serialStep {
			reminder.Set(ctx, "ann", understudy.Now(ctx).Add(time.Duration(n)*time.Hour))
			return change(func(s *serialState) { s.due = n })
		},
		"Cancel": func(ctx context.Context, _ int32, _ int) serialStep {
			reminder.Cancel(ctx, "ann")
			return change(func(s *serialState) { s.due = 0 })
		},
		"read Due": func(ctx context.Context, _ int32, _ int) serialStep {
			at, ok := reminder.Due(ctx, "ann")
			hours := hoursAhead(ctx, at, ok)
			return func(s *serialState) bool { return s.due == hours }
		},
	},
	"task": {
		"StartOnce": func(ctx context.Context, _ int32, round int) serialStep {
			started := payout.StartOnce(ctx, understudy.Key("ann", round), new(text))
			return func(s *serialState) bool {
				isFirst := s.task < round
				s.task = round
				return started == isFirst
			}
		},
		"IsPending": func(ctx context.Context, _ int32, round int) serialStep {
			isPending := payout.IsPending(ctx, understudy.Key("ann", round))
			return func(s *serialState) bool { return isPending == (s.task == round) }
		},
		"Start, Rand and Migration": func(ctx context.Context, _ int32, _ int) serialStep {
			payout.Start(ctx, understudy.Key("ann", "random", understudy.Rand(ctx).Uint64()), new(text))
			isDone := flag.Started(ctx) && flag.Done(ctx)
			return func(*serialState) bool { return isDone }
		},
	},
}

func appendEvent(ctx context.Context, _ int32, _ int) serialStep {
	event := new(wrapperspb.UInt64Value)
	events.Append(ctx, "ann", event)
	return func(s *serialState) bool {
		isNext := event.Value == s.last+1
		if s.last == 0 { // the numbers may jump after Delete
			isNext = event.Value > s.deleted
			s.first = event.Value
		}
		s.last = event.Value
		s.first = max(s.first+keptEvents, s.last+1) - keptEvents
		return isNext
	}
}

// histories records the operations on each object.
type histories struct {
	clock atomic.Int64

	mu       sync.Mutex
	byObject map[string][]porcupine.Operation
}

func (h *histories) run(ctx context.Context, object, name string, round int) {
	began := h.clock.Add(1)
	step := operations[object][name](ctx, int32(began), round)
	ended := h.clock.Add(1)

	h.mu.Lock()
	defer h.mu.Unlock()
	h.byObject[object] = append(h.byObject[object],
		porcupine.Operation{Input: name, Output: step, Call: began, Return: ended})
}

var serialModel = porcupine.Model{
	Init: func() any { return serialState{} },
	Step: func(state, _, step any) (bool, any) {
		s := state.(serialState)
		isPossible := step.(serialStep)(&s)
		return isPossible, s
	},
}

// In each round, 32 goroutines make one operation each, and a one-way call. Their results, and what
// the handler has committed, must be those of a serial order.
func TestOperationsOfGoroutinesHaveASerialOrder(t *testing.T) {
	inBubble(t, func(t *testing.T) {
		const rounds, goroutines = 20, 32
		never := func(ctx context.Context, _ string, _ *text) (*text, error) {
			<-ctx.Done()
			return nil, ctx.Err()
		}
		front, ledger := build{remind: appendTo("ann", "fired"),
			declared: []understudy.Declaration{events, cells, byValue, total, flag, payout.Handle(never, nil)},
		}.startWithLedger(t)

		h := &histories{byObject: map[string][]porcupine.Operation{}}
		objects := slices.Sorted(maps.Keys(operations))
		random := rand.New(rand.NewPCG(1, 2))
		front.write("ann", func(ctx context.Context) (string, error) {
			ctx = yieldingContext{ctx}
			for round := 1; round <= rounds; round++ {
				var wg sync.WaitGroup
				for i := range goroutines {
					object := objects[i%len(objects)]
					names := slices.Sorted(maps.Keys(operations[object]))
					name := names[random.IntN(len(names))]
					wg.Go(func() {
						h.run(ctx, object, name, round)
						if _, err := postToLedger(appendTo("ann", "x"))(ctx); err != nil {
							t.Error(err)
						}
					})
				}
				wg.Wait()
			}
			return "", nil
		})

		// The commit has left the state of the same order.
		_, err := front.call(read, "ann", func(ctx context.Context) (string, error) {
			for object, byName := range operations {
				for name := range byName {
					if strings.HasPrefix(name, "read ") {
						h.run(ctx, object, name, rounds)
					}
				}
			}
			return "", nil
		})
		front.must(err)
		for object, history := range h.byObject {
			if !porcupine.CheckOperations(serialModel, history) {
				t.Errorf("the operations on the %s have no serial order", object)
			}
		}

		time.Sleep(5 * time.Second)
		ledger.wantRow("ann", strings.Repeat("x", rounds*goroutines))
		front.wantEqualReplicas()
	})
}

func TestConcurrentStartsOfOneTaskFailTheCall(t *testing.T) {
	inBubble(t, func(t *testing.T) {
		g := build{declared: []understudy.Declaration{new(provider).task()}}.start(t)
		_, err := g.call(write, "ann", func(ctx context.Context) (string, error) {
			var wg sync.WaitGroup
			for range 8 {
				wg.Go(func() { payout.Start(yieldingContext{ctx}, "ann/same", new(text)) })
			}
			wg.Wait()
			return "", nil
		})
		g.wantCode(err, codes.AlreadyExists)
	})
}

// failures keeps the errors with which understudytest would fail a test, and the replicas' log.
type failures struct {
	testing.TB

	mu          sync.Mutex
	errors, log strings.Builder
}

func (f *failures) Errorf(format string, args ...any) {
	f.mu.Lock()
	defer f.mu.Unlock()
	fmt.Fprintf(&f.errors, format, args...)
}

func (f *failures) Write(p []byte) (int, error) {
	f.mu.Lock()
	defer f.mu.Unlock()
	return f.log.Write(p)
}

// startRecorded is like start, but passes the failures to check when the group has stopped.
func (b build) startRecorded(t *testing.T, check func(errors, log string)) *group {
	f := &failures{TB: t}
	t.Cleanup(func() { check(f.errors.String(), f.log.String()) })

	logger := understudytest.Logger(slog.New(slog.NewTextHandler(f, nil)))
	g := &group{Cluster: b.release().Start(f, 3, logger), t: t}
	g.conn = g.Dial("client")
	return g
}

func TestLateUseFindsNothingAndIsReportedAfterASuccess(t *testing.T) {
	type lateCase struct {
		build
		method string
		err    error // of the handler
	}
	forEach(t, map[string]lateCase{
		"ordinary":      {method: write},
		"one-way":       {method: post},
		"read-only":     {method: read},
		"deterministic": {method: write, build: build{isDeterministic: true}},
		"primary-only": {method: write,
			build: build{isDeterministic: true, options: []replica.Option{replica.WithPrimaryOnly(write)}}},
		"failed ordinary":      {method: write, err: errRefused},
		"failed read-only":     {method: read, err: errRefused},
		"failed deterministic": {method: write, err: errRefused, build: build{isDeterministic: true}},
	}, func(t *testing.T, c lateCase) {
		g := c.startRecorded(t, func(errors, log string) {
			isReported := c.err == nil
			if strings.Contains(errors, c.method) != isReported {
				t.Errorf("understudytest has reported %q", errors)
			}
			if hasStack := strings.Contains(log, "goroutines_test.go"); hasStack != isReported {
				t.Errorf("the log has the stack of the goroutine: %t", hasStack)
			}
		})
		g.write("ann", appendTo("ann", "early"))

		_, _ = g.call(c.method, "ann", func(ctx context.Context) (string, error) {
			time.AfterFunc(time.Second, func() {
				if row, _ := appendTo("ann", ";late")(ctx); row != "" {
					t.Errorf("the late goroutine has read %q", row)
				}
			})
			return "", c.err
		})
		time.Sleep(2 * time.Second)
		g.wantRow("ann", "early")
	})
}

var errRefused = status.Error(codes.PermissionDenied, "refused")

// The handler returns while its goroutine is in the middle of Start. A task without its timer would
// never run.
func TestCommitIncludesOnlyWholeOperations(t *testing.T) {
	inBubble(t, func(t *testing.T) {
		p := new(provider)
		g := build{declared: []understudy.Declaration{p.task()}}.startRecorded(t, func(string, string) {})

		var started atomic.Int32
		var refused []understudy.Path // the first key of each call that StartOnce has not started
		for call := range 20 {
			var wg sync.WaitGroup
			g.write("ann", func(ctx context.Context) (string, error) {
				wg.Go(func() {
					ctx := yieldingContext{ctx}
					i := 0
					for ; payout.StartOnce(ctx, understudy.Key("ann", call, i), new(text)); i++ {
						started.Add(1)
					}
					refused = append(refused, understudy.Key("ann", call, i))
				})
				for range call {
					runtime.Gosched()
				}
				return "", nil
			})
			wg.Wait()
		}

		time.Sleep(time.Second)
		if got, want := p.payments(), int(started.Load()); got != want {
			t.Errorf("%d tasks have run, want %d", got, want)
		}
		g.write("ann", func(ctx context.Context) (string, error) {
			for _, key := range refused {
				if payout.IsPending(ctx, key) {
					t.Errorf("a part of the task %s has committed", key)
				}
			}
			return "", nil
		})
	})
}

func TestHandlerThatHasLostItsKeysReadsNothing(t *testing.T) {
	inBubble(t, func(t *testing.T) {
		g := build{}.start(t)
		found := make(chan string, 1)
		ctx, cancel := context.WithTimeout(t.Context(), time.Second)
		defer cancel()
		_, err := invoke(ctx, g.conn, write, "ann", func(ctx context.Context) (string, error) {
			time.Sleep(2 * time.Second)
			found <- get(ctx, "ann")
			return "", nil
		})
		g.wantCode(err, codes.DeadlineExceeded)

		g.write("ann", appendTo("ann", "another call"))
		if row := <-found; row != "" {
			t.Errorf("the handler has read %q without its keys", row)
		}
	})
}
