package scenario

import (
	"context"
	"fmt"
	"strconv"
	"strings"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/types/known/emptypb"
	"google.golang.org/protobuf/types/known/wrapperspb"

	"github.com/understudy-rpc/understudy"
	"github.com/understudy-rpc/understudy/replica"
	"github.com/understudy-rpc/understudy/understudytest"
)

func (g *rowGroup) wantRestorableState() {
	g.t.Helper()
	if s := g.state(); s.Bytes > s.Quota/2*3 {
		g.t.Fatalf("the state exceeds 1.5 quotas: %+v", s)
	}
}

func wantLateQuotaError(t *testing.T, err error, code codes.Code) {
	t.Helper()
	if status.Code(err) != code || !strings.Contains(err.Error(), "state quota exceeded after a side effect") {
		t.Errorf("got %v, want %v for a lack of space after a side effect", err, code)
	}
}

// workerOptions sets the quota, and declares the methods of funcs that claim and finish jobs.
func workerOptions(quota int) []replica.Option {
	return []replica.Option{
		replica.WithStateQuota(quota),
		replica.WithKey(funcsClaim, "oneofs..."),
		replica.WithKey(funcsFinish, "oneofs..."),
		replica.WithReserve(replica.ReserveClaiming, funcsClaim),
		replica.WithReserve(replica.ReserveFinishing, funcsFinish),
	}
}

// A jobStep changes the job with the given key. The value of a job starts with its state.
type jobStep func(ctx context.Context, key understudy.Path)

func putText(ctx context.Context, key understudy.Path, text string, opts ...understudy.PutOption) {
	rowTable.Put(ctx, key, wrapperspb.String(text), opts...)
}

func setJobState(state string, opts ...understudy.PutOption) jobStep {
	return func(ctx context.Context, key understudy.Path) {
		job, _ := rowTable.Get(ctx, key)
		putText(ctx, key, state+job.GetValue()[1:], opts...)
	}
}

func countCall(ctx context.Context, _ understudy.Path) {
	row, _ := rowTable.Get(ctx, "q/count")
	n, _ := strconv.Atoi(row.GetValue()) // 0 at first
	putText(ctx, "q/count", strconv.Itoa(n+1))
}

func logEvent(ctx context.Context, key understudy.Path) {
	countCall(ctx, understudy.Path(string(key)))
	row, _ := rowTable.Get(ctx, "q/count")
	putText(ctx, understudy.Path("q/event/"+row.GetValue()), "event", understudy.TTL(time.Second))
}

// onFirstJob returns a handler that applies steps to the first job in the given state.
func onFirstJob(state string, steps []jobStep) func(context.Context, understudy.Path) error {
	return func(ctx context.Context, _ understudy.Path) error {
		for key, job := range rowTable.Scan(ctx, "q/job") {
			if strings.HasPrefix(job.GetValue(), state) {
				for _, step := range steps {
					step(ctx, key)
				}
				return nil
			}
		}
		return status.Error(codes.NotFound, "no job")
	}
}

// Each kind of call is repeated until it is refused, so it takes all the space that it can get.
func TestFullQueueDrainsWhileProducersPush(t *testing.T) {
	const quota = 16 << 10
	setLease := func(ctx context.Context, key understudy.Path) {
		later.Set(ctx, key, understudy.Now(ctx).Add(time.Hour))
	}
	endLease := func(ctx context.Context, key understudy.Path) { later.Cancel(ctx, key) }
	remove := func(ctx context.Context, key understudy.Path) { rowTable.Delete(ctx, key) }
	leaseRow := func(key understudy.Path) understudy.Path {
		return understudy.Path(strings.Replace(string(key), "job", "lease", 1))
	}
	addRow := func(ctx context.Context, key understudy.Path) {
		putText(ctx, leaseRow(key), "w", understudy.TTL(time.Hour))
	}
	removeRow := func(ctx context.Context, key understudy.Path) { rowTable.Delete(ctx, leaseRow(key)) }
	grow := func(ctx context.Context, _ understudy.Path) { _ = appendTo(ctx, "q/log", strings.Repeat("x", 400)) }
	effect := func(ctx context.Context, _ understudy.Path) {
		_ = sleepInEffect(ctx, time.Millisecond) // it cannot fail
	}
	leased := setJobState("L")
	done := setJobState("D", understudy.TTL(time.Second))
	for name, tt := range map[string]struct {
		method          string
		add, lease, ack []jobStep
	}{
		"timer":        {funcsRun, nil, []jobStep{leased, setLease}, []jobStep{remove, endLease}},
		"primary-only": {funcsPrimary, nil, []jobStep{leased, setLease}, []jobStep{done, endLease, logEvent}},
		"events": {funcsRun, []jobStep{logEvent}, []jobStep{leased, setLease, logEvent},
			[]jobStep{done, endLease, logEvent}},
		"lease row": {funcsRun, []jobStep{countCall}, []jobStep{leased, addRow}, []jobStep{remove, removeRow}},
		"tiny jobs": {funcsRun, []jobStep{countCall}, []jobStep{leased, addRow}, []jobStep{remove, removeRow}},
		"side effects": {funcsRun, []jobStep{countCall, effect}, []jobStep{leased, setLease, effect},
			[]jobStep{effect, done, endLease, logEvent}},
		"appends": {funcsRun, []jobStep{grow}, []jobStep{leased, setLease}, []jobStep{remove, endLease}},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			methods := map[string]string{"add": tt.method, "lease": funcsClaim, "ack": funcsFinish}
			options := workerOptions(quota)
			if tt.method == funcsPrimary {
				options = append(options, replica.WithPrimaryOnly(funcsClaim, funcsFinish))
			}

			withFuncs(t, 2, funcs{
				"add": func(ctx context.Context, _ understudy.Path) error {
					for _, step := range tt.add {
						step(ctx, "")
					}
					key := understudy.Key("q", "job", understudy.Now(ctx).UnixMicro())
					size := 300
					if name == "tiny jobs" { // no larger than their leases
						size = 1
					}
					putText(ctx, key, "R"+strings.Repeat("x", size))
					return nil
				},
				"lease": onFirstJob("R", tt.lease),
				"ack":   onFirstJob("L", tt.ack),
				"fire":  markFired,
			}, func(t *testing.T, g *rowGroup) {
				repeat := func(op string) (n int) {
					for ; ; n++ {
						time.Sleep(time.Millisecond) // the time is the ID of a job
						_, err := g.call(time.Minute, methods[op], "q", op)
						g.wantRestorableState()
						if isQuotaError(err) || status.Code(err) == codes.NotFound {
							return n
						}
						mustSucceed(t, err)
					}
				}
				backlog := repeat("add")
				time.Sleep(2 * time.Second)
				backlog += repeat("add")
				for finished := 0; finished < backlog; {
					repeat("lease")
					repeat("add")
					acked := repeat("ack")
					if acked == 0 {
						t.Fatalf("stuck after %d of %d jobs at %+v", finished, backlog, g.state())
					}
					finished += acked
					time.Sleep(2 * time.Second)
					repeat("add")
				}
				g.wantNoMismatch()
			}, eachReplica(options...))
		})
	}
}

func TestFullOutboxToTheOwnGroupDrains(t *testing.T) {
	for name, tt := range map[string]struct {
		method string
		fanOut int
		size   int // of the text that each one-way call carries and stores
		quota  int
	}{
		"single calls":              {funcsRun, 1, 5, 32 << 10},
		"finishing calls":           {funcsFinish, 1, 5, 32 << 10},
		"large finishing calls":     {funcsFinish, 1, 10_000, 256 << 10},
		"a fan-out above the quota": {funcsFinish, 62, 5, 32 << 10},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			synctest.Test(t, func(t *testing.T) {
				var self *grpc.ClientConn
				released := make(chan struct{})
				text := strings.Repeat("x", tt.size)
				store := func(ctx context.Context, key understudy.Path) error { return appendTo(ctx, key, text) }
				f := funcs{text: store, "post": func(ctx context.Context, key understudy.Path) error {
					for i := range tt.fanOut {
						request := &rowScript{Name: text, Oneofs: []string{fmt.Sprint("inbox/", key, "/", i)}}
						if err := self.Invoke(ctx, funcsPost, request, new(emptypb.Empty)); err != nil {
							return err
						}
					}
					return nil
				}, "hold": func(ctx context.Context, _ understudy.Path) error {
					_, err := understudy.SideEffect(ctx, "hold", func(context.Context) ([]byte, error) {
						<-released
						return nil, nil
					})
					return err
				}}
				options := understudytest.EachReplica(func(string) []replica.Option {
					return append(workerOptions(tt.quota), replica.WithCallees(self))
				})
				g := newFuncs(t, 0, func() funcs { return f }, options)
				self = g.Dial("self")
				for i := range 2 {
					g.Start(g.AddReplica())
					g.AwaitInSync(i + 1)
				}
				wait := g.start(funcsRun, "inbox", "hold", "") // delays the deliveries
				posted := g.fillUp(tt.method, "post")
				if s := g.state(); s.Bytes < tt.quota {
					t.Errorf("after %d calls: %+v", posted, s)
				}
				g.wantRestorableState()
				close(released)
				wait()
				time.Sleep(time.Minute)
				if s := primaryStatus(g.Cluster).Outbox; s.Calls > 0 || s.Dead > 0 {
					t.Errorf("the outbox has %+v, and the state %+v", s, g.state())
				}
				g.want(funcsRun, fmt.Sprint("inbox/full", posted-1, "/", tt.fanOut-1), "", text)
				g.wantNoMismatch()
			})
		})
	}
}

// A second call waits for each key, as a client's retry would, so the first cannot wait for space.
func TestCallsWithWaitersStayWithinTheQuotaAfterSideEffects(t *testing.T) {
	for _, method := range []string{rowsRun, rowsPrimary} {
		for _, size := range []int{smallQuota / 16, smallQuota / 2} {
			t.Run(fmt.Sprint(method, size), func(t *testing.T) {
				withRows(t, func(t *testing.T, g *rowGroup) {
					g.want(rowsRun, "job", "add:1", "1")
					var calls sync.WaitGroup
					for i := range 40 {
						calls.Go(func() {
							_, err := g.call(time.Minute, method, fmt.Sprint(i), fmt.Sprint("hold fill:", size))
							if err != nil {
								wantLateQuotaError(t, err, codes.Unknown)
							}
						})
						calls.Go(func() {
							time.Sleep(time.Second)
							_, err := g.call(time.Minute, rowsRun, fmt.Sprint(i), "")
							mustSucceed(t, err)
						})
					}
					time.Sleep(2 * time.Second)
					g.release()
					calls.Wait()
					g.wantRestorableState()
					g.want(rowsAll, "job", "add:2 timerin:1h", "12") // a lease still has space
					g.wantNoMismatch()
				}, withReserve(replica.ReserveClaiming, rowsAll))
			})
		}
	}
}

func TestCallWithoutSpaceAfterASideEffectCanBeRetriedWithItsKey(t *testing.T) {
	withRows(t, func(t *testing.T, g *rowGroup) {
		call := func() error {
			request := &rowScript{Name: fmt.Sprint("effect fill:", 2*smallQuota), Oneofs: []string{"a"}}
			return g.conn.Invoke(withKey(t.Context(), "key"), rowsRun, request, new(script))
		}
		wantLateQuotaError(t, call(), codes.Unavailable)
		setStateQuota(t, g.Cluster, 4*smallQuota, 0, 1)
		mustSucceed(t, call())
		g.wantEffects(1)
		g.wantNoMismatch()
	}, withSmallQuota)
}

func TestOneLargeCallCannotExceedTheQuota(t *testing.T) {
	withRows(t, func(_ *testing.T, g *rowGroup) {
		large := fmt.Sprint("fill:", 2*smallQuota)
		for _, method := range []string{rowsRun, rowsPrimary} {
			g.wantQuotaError(method, "a", large)
			g.wantQuotaError(method, "a", large+" effect")
		}
		g.open(g.conn, rowsEdit, "a").send(large).wantCode(codes.ResourceExhausted)
		g.wantEffects(0)
		g.wantRestorableState()
		g.wantNoMismatch()
	}, withSmallQuota)
}

// The producer's calls are updates, like a lease, and it repeats them until they are refused.
func TestQueueDrainsWhileAProducerAppendsToOneRow(t *testing.T) {
	setLease := func(ctx context.Context, key understudy.Path) {
		later.Set(ctx, key, understudy.Now(ctx).Add(time.Hour))
	}
	endLease := func(ctx context.Context, key understudy.Path) { later.Cancel(ctx, key) }
	remove := func(ctx context.Context, key understudy.Path) { rowTable.Delete(ctx, key) }
	effect := func(ctx context.Context, _ understudy.Path) {
		_ = sleepInEffect(ctx, time.Millisecond) // it cannot fail
	}
	for name, lease := range map[string][]jobStep{
		"a timer":                     {setJobState("L"), setLease},
		"a timer after a side effect": {effect, setJobState("L"), setLease},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			withFuncs(t, 2, funcs{
				"add": func(ctx context.Context, key understudy.Path) error {
					putText(ctx, "q/job/"+key, "R"+strings.Repeat("x", 1000))
					return nil
				},
				"append": func(ctx context.Context, _ understudy.Path) error {
					return appendTo(ctx, "q/log", strings.Repeat("x", 80))
				},
				"lease": onFirstJob("R", lease),
				"ack":   onFirstJob("L", []jobStep{remove, endLease}),
				"fire":  markFired,
			}, func(t *testing.T, g *rowGroup) {
				g.want(funcsAll, "q", "append", "")
				for range g.fillUp(funcsAll, "add") {
					g.fillUp(funcsAll, "append")
					g.want(funcsClaim, "q", "lease", "")
					g.want(funcsFinish, "q", "ack", "")
					if t.Failed() {
						t.Fatalf("stuck at %+v", g.state())
					}
				}
				g.wantNoMismatch()
			}, eachReplica(workerOptions(16<<10)...))
		})
	}
}

func TestSimultaneousStreamsStayWithinTheQuota(t *testing.T) {
	withRows(t, func(t *testing.T, g *rowGroup) {
		var streams []rowStream
		for i := range 10 {
			streams = append(streams, g.open(g.conn, rowsEdit, fmt.Sprint(i)).send("").want(""))
		}
		for _, s := range streams {
			s.send(fmt.Sprint("block fill:", smallQuota/4))
		}
		time.Sleep(time.Second)
		g.want(rowsRun, "a", "add:1", "1") // the streams have not taken all the space
		g.release()
		time.Sleep(time.Second)
		g.wantRestorableState()
		if s := g.state(); s.Bytes < smallQuota/4 {
			t.Errorf("no stream could write: %+v", s)
		}
		g.wantNoMismatch()
	}, withSmallQuota)
}
