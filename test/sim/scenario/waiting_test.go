package scenario

import (
	"context"
	"fmt"
	"strconv"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/metadata"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/types/known/emptypb"
	"google.golang.org/protobuf/types/known/typepb"

	"github.com/understudy-rpc/understudy"
	"github.com/understudy-rpc/understudy/internal/testutil/fakeload"
	"github.com/understudy-rpc/understudy/internal/testutil/testservice"
	disks "github.com/understudy-rpc/understudy/journal"
	"github.com/understudy-rpc/understudy/replica"
	"github.com/understudy-rpc/understudy/understudytest"
	"github.com/understudy-rpc/understudy/understudytest/simnet"
)

// jobRequest has the key in Name, the operation in TypeUrl and a timeout in seconds in Number.
type jobRequest = typepb.Field

const (
	jobsDo, jobsLook, jobsPrimary = "/test.Jobs/Do", "/test.Jobs/Look", "/test.Jobs/Primary"
	jobsPost, jobsWatch           = "/test.Jobs/Post", "/test.Jobs/Watch"

	promptly = 20 * time.Millisecond // less than the time after which the primary wakes further calls
)

var (
	jobTable = understudy.NewTable[*script]("jobs")
	jobsDesc = testservice.Describe("test.Jobs",
		testservice.Unary("Do", (*jobService).do), testservice.Unary("Primary", (*jobService).do),
		testservice.Unary("Look", (*jobService).do).ReadOnly(), testservice.Unary("Post", (*jobService).post).OneWay(),
		testservice.Streaming[*jobService, *jobRequest, *script]("Watch", false, true, (*jobService).watch))
	errNoJob = status.Error(codes.NotFound, "no job")
)

type jobService struct {
	*jobGroup
	index int // counts process starts
}

func (s *jobService) do(ctx context.Context, in *jobRequest) (*script, error) {
	op, arg, _ := strings.Cut(in.GetTypeUrl(), ":")
	switch op {
	case "put": // the jobs are rows below the key, or the row of the key itself
		for name := range strings.SplitSeq(arg, ",") {
			jobTable.Put(ctx, understudy.Path(strings.TrimSuffix(in.GetName()+"/"+name, "/")), &script{Value: name})
		}
		return new(script), nil
	case "hold":
		_, err := understudy.SideEffect(ctx, op, func(ctx context.Context) ([]byte, error) {
			select {
			case <-s.released:
			case <-ctx.Done():
			}
			return nil, nil
		})
		return new(script), err
	case "effect":
		_, _ = understudy.SideEffect(ctx, op, noEffect)
	case "nested":
		return new(script), s.self.Invoke(ctx, jobsDo, &jobRequest{Name: arg, TypeUrl: "take", Number: 60}, new(script))
	case "scribble":
		jobTable.Put(ctx, understudy.Path(in.GetName()), new(script))
	}
	if s.index == 0 {
		s.runs.Add(1)
	}
	for key, job := range jobTable.Scan(ctx, understudy.Path(in.GetName())) {
		if op == "take" && (arg == "" || arg == job.GetValue()) {
			jobTable.Delete(ctx, key)
		} else if op != "look" {
			continue
		}
		return job, nil
	}
	if arg == "slowly" {
		<-s.released
	}
	return nil, understudy.RetryOnChange(errNoJob, time.Duration(in.GetNumber())*time.Second)
}

func (s *jobService) post(ctx context.Context, in *jobRequest) (*emptypb.Empty, error) {
	_, err := s.do(ctx, in)
	return new(emptypb.Empty), err
}

// watch sends the keys below its own. It reads before it waits, which a restore must allow for.
func (s *jobService) watch(stream grpc.ServerStream) error {
	ctx := stream.Context()
	in := new(jobRequest)
	last := new(script)
	understudy.StreamState(ctx, last)
	if err := stream.RecvMsg(in); err != nil {
		return err
	}
	if in.GetTypeUrl() == "deadline" {
		var cancel func()
		ctx, cancel = context.WithTimeout(ctx, time.Second)
		defer cancel()
	}
	if in.GetTypeUrl() == "taken" {
		return sendWhenTaken(stream, in.GetName(), last)
	}
	next := func() string {
		s.conditions.Add(1)
		if in.GetTypeUrl() != "no tables" {
			for key := range jobTable.Scan(ctx, understudy.Path(in.GetName()), understudy.After(last.GetValue())) {
				return string(key)
			}
		}
		return ""
	}
	for {
		for next() != "" {
			if err := stream.SendMsg(&script{Value: next()}); err != nil {
				return err
			}
			last.Value = next()
		}
		timeout := time.Duration(in.GetNumber()) * time.Second
		if err := understudy.Wait(ctx, timeout, func() bool { return next() != "" }); err != nil {
			return err
		}
	}
}

// sendWhenTaken sends the key of each job once the job is gone. It waits inside a scan.
func sendWhenTaken(stream grpc.ServerStream, queue string, last *script) error {
	ctx := stream.Context()
	for key := range jobTable.Scan(ctx, understudy.Path(queue), understudy.After(last.GetValue())) {
		isGone := func() bool { _, found := jobTable.Get(ctx, key); return !found }
		if err := understudy.Wait(ctx, 0, isGone); err != nil {
			return err
		}
		if err := stream.SendMsg(&script{Value: string(key)}); err != nil {
			return err
		}
		last.Value = string(key)
	}
	return nil
}

type jobGroup struct {
	*understudytest.Cluster
	t          *testing.T
	conn, self *grpc.ClientConn
	released   chan struct{}
	release    func()
	runs       atomic.Int64 // of the handlers that look for a job, on the first replica
	conditions atomic.Int64 // on all replicas
}

// withJobs runs test in fake time against a group of n replicas, or a service without any.
func withJobs(t *testing.T, n int, test func(*testing.T, *jobGroup), opts ...understudytest.Option) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		g := &jobGroup{t: t, released: make(chan struct{})}
		starts := 0
		g.release = sync.OnceFunc(func() { close(g.released) })
		defer g.release()
		options := []replica.Option{replica.WithPrimaryOnly(jobsPrimary), replica.WithStockClients(),
			replica.WithPrincipal(replica.Anonymous)}
		for _, method := range []string{jobsDo, jobsLook, jobsPrimary, jobsPost, jobsWatch} {
			options = append(options, replica.WithKey(method, "name..."))
		}
		g.Cluster = understudytest.New(t, n, func(r grpc.ServiceRegistrar) {
			r.RegisterService(&jobsDesc, &jobService{g, starts})
			starts++
		}, append([]understudytest.Option{understudytest.Tables(jobTable), understudytest.Logger(verbose),
			understudytest.ReplicaOptions(options...)}, opts...)...)
		g.conn = g.Dial("client")
		test(t, g)
	})
}

func (g *jobGroup) put(key, names string) {
	g.t.Helper()
	in := &jobRequest{Name: key, TypeUrl: "put:" + names}
	if err := g.conn.Invoke(g.t.Context(), jobsDo, in, new(script)); err != nil {
		g.t.Fatal(err)
	}
}

// A pendingCall receives the job of a call, or its status code.
type pendingCall chan string

// call starts a call with a timeout in seconds.
func (*jobGroup) call(ctx context.Context, conn *grpc.ClientConn, method, key, op string, timeout int32) pendingCall {
	p := make(pendingCall, 1)
	go func() {
		out := new(script)
		if err := conn.Invoke(ctx, method, &jobRequest{Name: key, TypeUrl: op, Number: timeout}, out); err != nil {
			out.Value = status.Code(err).String()
		}
		p <- out.GetValue()
	}()
	return p
}

// waiting starts a call that can wait for an hour, and returns once it does.
func (g *jobGroup) waiting(conn *grpc.ClientConn, method, key, op string) pendingCall {
	p := g.call(g.t.Context(), conn, method, key, op, 3600)
	time.Sleep(200 * time.Millisecond)
	return p
}

func (g *jobGroup) want(p pendingCall, want string, within time.Duration) {
	g.t.Helper()
	select {
	case got := <-p:
		if got != want {
			g.t.Errorf("the call returned %q, want %q", got, want)
		}
	case <-time.After(within):
		g.t.Errorf("the call has not returned %q within %v", want, within)
	}
}

// wantAt is like want for a call that must end after d.
func (g *jobGroup) wantAt(p pendingCall, want string, d time.Duration) {
	g.t.Helper()
	time.Sleep(d - 100*time.Millisecond)
	if len(p) > 0 {
		g.t.Errorf("the call has ended before %v", d)
	}
	g.want(p, want, 200*time.Millisecond)
}

func (g *jobGroup) wantRuns(want int64, f func()) {
	g.t.Helper()
	g.runs.Store(0)
	f()
	time.Sleep(time.Second)
	if g.runs.Load() != want {
		g.t.Errorf("the handler ran %d times, want %d", g.runs.Load(), want)
	}
}

func (g *jobGroup) wantEqualReplicas() {
	g.t.Helper()
	if err := g.Compare(); err != nil {
		g.t.Error(err)
	}
}

type anyValue struct{}

func TestRetryOnChangeWorksForEveryClientAndMethod(t *testing.T) {
	addValue := func(ctx context.Context, req any, _ *grpc.UnaryServerInfo, next grpc.UnaryHandler) (any, error) {
		return next(context.WithValue(ctx, anyValue{}, true), req)
	}
	for name, tc := range map[string]struct {
		stock []int
		opt   understudytest.Option
	}{
		"RPC":              {nil, understudytest.Load(fakeload.Quiet)},
		"multiplexed":      {nil, understudytest.Load(fakeload.Busy)},
		"Reflected":        {nil, understudytest.Level(understudy.Reflected)},
		"stock at primary": {[]int{0}, understudytest.Load(fakeload.Quiet)},
		"stock at backup":  {[]int{1}, understudytest.Load(fakeload.Busy)},
		"stock with values": {[]int{1},
			understudytest.ServerOptions(grpc.ChainUnaryInterceptor(addValue))},
	} {
		t.Run(name, func(t *testing.T) {
			withJobs(t, 2, func(t *testing.T, g *jobGroup) {
				conn := g.conn
				if tc.stock != nil {
					conn = g.DialStock("stock", tc.stock)
				}
				for method, op := range map[string]string{jobsDo: "take", jobsPrimary: "take", jobsLook: "look"} {
					for i := range 3 { // a successful call lets the next one be multiplexed
						key := fmt.Sprint(method[len("/test.Jobs/"):], i)
						p := g.waiting(conn, method, key, op)
						g.put(key, "job")
						g.want(p, "job", promptly)
					}
					g.wantRuns(2, func() {
						g.wantAt(g.call(t.Context(), conn, method, "q", op, 2), "NotFound", 2*time.Second)
					})
				}
				if n := g.Replica(0).Status().Multiplexed; name == "multiplexed" && n == 0 {
					t.Error("no call was multiplexed")
				}
				g.wantEqualReplicas()
			}, tc.opt)
		})
	}
}

func TestRetryOnChangeAppliesTheInterceptorsAfterAWait(t *testing.T) {
	for name, tc := range map[string]struct {
		stock []int
		load  fakeload.Func
	}{
		"RPC":              {nil, fakeload.Quiet},
		"multiplexed":      {nil, fakeload.Busy},
		"stock at primary": {[]int{0}, fakeload.Quiet},
		"stock at backup":  {[]int{1}, fakeload.Busy},
	} {
		var revoked atomic.Bool
		guard := func(ctx context.Context, req any, _ *grpc.UnaryServerInfo, next grpc.UnaryHandler) (any, error) {
			if revoked.Load() && !strings.HasPrefix(req.(*jobRequest).GetTypeUrl(), "put") {
				return nil, status.Error(codes.PermissionDenied, "revoked")
			}
			_, err := next(ctx, req)
			return &script{Value: "redacted"}, err
		}
		t.Run(name, func(t *testing.T) {
			withJobs(t, 2, func(t *testing.T, g *jobGroup) {
				conn := g.conn
				if tc.stock != nil {
					conn = g.DialStock("stock", tc.stock)
				}
				for method, op := range map[string]string{jobsDo: "take", jobsPrimary: "take", jobsLook: "look"} {
					for i, want := range []string{"redacted", "PermissionDenied"} {
						key := fmt.Sprint(method[len("/test.Jobs/"):], i)
						p := g.waiting(conn, method, key, op)
						revoked.Store(i == 1)
						g.put(key, "job")
						g.want(p, want, promptly)
						revoked.Store(false)
					}
				}
			}, understudytest.Load(tc.load), understudytest.ServerOptions(grpc.ChainUnaryInterceptor(guard)))
		})
	}
}

func TestRetryOnChangeOutlastsTheDefaultTimeoutButNotADeadline(t *testing.T) {
	withJobs(t, 1, func(t *testing.T, g *jobGroup) {
		g.wantAt(g.call(t.Context(), g.conn, jobsDo, "q", "scribble", 100), "NotFound", 100*time.Second)
		if _, found := jobTable.Get(g.Replica(0).ReadContext(t.Context()), "q"); found {
			t.Error("a waiting attempt has committed")
		}
		ctx, cancel := context.WithTimeout(t.Context(), time.Second)
		defer cancel()
		g.wantAt(g.call(ctx, g.conn, jobsDo, "q", "take", 100), "DeadlineExceeded", time.Second)
		p := g.waiting(g.conn, jobsDo, "q", "take") // the call that gave up must not be ahead of it
		g.put("q", "job")
		g.want(p, "job", promptly)
		p = g.waiting(g.conn, jobsDo, "q", "take")
		_ = g.conn.Close()
		g.want(p, "Canceled", time.Second)
	})
}

func TestRetryOnChangeWakesOneWorkerPerJob(t *testing.T) {
	withJobs(t, 1, func(t *testing.T, g *jobGroup) {
		const workers = 1000 // more than the calls that a session may have in flight
		first := g.waiting(g.conn, jobsDo, "q", "take")
		second := g.waiting(g.conn, jobsDo, "q", "take")
		third := g.waiting(g.conn, jobsDo, "q", "take")
		for range workers {
			g.call(t.Context(), g.conn, jobsDo, "q", "take", 3600)
		}
		time.Sleep(time.Second)
		g.wantRuns(0, func() {
			g.put("other", "job")
			g.put("q", "") // the row of the key is not below it
		})
		g.wantRuns(1, func() { g.put("q", "1") })
		g.want(first, "1", promptly)
		g.wantRuns(2, func() {
			g.put("q", "2,3")
			time.Sleep(promptly)
			if len(second)+len(third) < 2 {
				t.Error("two jobs have not woken two workers at once")
			}
		})
	})
}

func TestRetryOnChangeWakesAllReaders(t *testing.T) {
	withJobs(t, 1, func(_ *testing.T, g *jobGroup) {
		a := g.waiting(g.conn, jobsLook, "q", "look")
		b := g.waiting(g.conn, jobsLook, "q", "look")
		g.put("q", "job")
		g.want(a, "job", promptly)
		g.want(b, "job", promptly)
	})
}

// A waiting call completes once its job exists, even if the notice of the change races with the
// reply, reaches a call that cannot use it, or is lost with a connection or a primary.
func TestRetryOnChangeLosesNoWakeUp(t *testing.T) {
	for name, test := range map[string]func(*testing.T, *jobGroup){
		// The reply waits for a slow backup, but the notice does not.
		"the notice overtakes the reply": func(t *testing.T, g *jobGroup) {
			g.Network().Slow(simnet.Link{From: "client", To: "replica1"}, 100*time.Millisecond)
			g.Network().Slow(simnet.Link{From: "replica0", To: "replica1"}, 100*time.Millisecond)
			p := g.call(t.Context(), g.conn, jobsDo, "q", "take", 3600)
			time.Sleep(promptly)
			g.put("q", "job")
			g.want(p, "job", time.Second)
		},
		"the woken clients are dead": func(t *testing.T, g *jobGroup) {
			dead := g.Dial("dead")
			for range 100 {
				g.call(t.Context(), dead, jobsDo, "q", "take", 3600)
			}
			time.Sleep(time.Second)
			p := g.waiting(g.conn, jobsDo, "q", "take")
			g.Network().Pause("dead")
			defer g.Network().Resume("dead")
			g.put("q", "job")
			g.want(p, "job", 400*time.Millisecond)
		},
		"the woken call wants another job": func(_ *testing.T, g *jobGroup) {
			picky := g.waiting(g.conn, jobsDo, "q", "take:b")
			p := g.waiting(g.conn, jobsDo, "q", "take:a")
			g.put("q", "a")
			g.want(p, "a", promptly)
			g.put("q", "b")
			g.want(picky, "b", promptly)
		},
		"a commit races with a read": func(_ *testing.T, g *jobGroup) {
			p := g.waiting(g.conn, jobsLook, "q", "look:slowly")
			g.put("q", "job")
			g.release()
			g.want(p, "job", promptly)
		},
		"the reply is lost": func(t *testing.T, g *jobGroup) {
			g.Network().Slow(simnet.Link{From: "replica0", To: "client"}, 100*time.Millisecond)
			p := g.call(t.Context(), g.conn, jobsDo, "q", "take", 3600)
			time.Sleep(promptly)
			g.Network().Reset("client", "replica0")
			time.Sleep(2 * time.Second)
			g.put("q", "job")
			g.want(p, "job", time.Second)
		},
		"the connection is reset": func(_ *testing.T, g *jobGroup) {
			p := g.waiting(g.conn, jobsDo, "q", "take")
			g.Network().Reset("client", "replica0")
			g.put("q", "job")
			g.want(p, "job", time.Second)
		},
		"the connection is half-open": func(_ *testing.T, g *jobGroup) {
			p := g.waiting(g.Dial("worker"), jobsDo, "q", "take")
			time.Sleep(time.Minute)
			g.Network().HalfOpen("worker", "replica0")
			g.put("q", "job")
			g.want(p, "job", 5*time.Second)
		},
		"the primary fails": func(_ *testing.T, g *jobGroup) {
			p := g.waiting(g.conn, jobsDo, "q", "take")
			stock := g.waiting(g.DialStock("stock", []int{1}), jobsLook, "r", "look")
			g.Kill(0)
			g.put("q", "job")
			g.put("r", "job")
			g.want(p, "job", time.Second)
			g.want(stock, "job", time.Second)
		},
		"the primary hands over": func(t *testing.T, g *jobGroup) {
			p := g.waiting(g.conn, jobsDo, "q", "take")
			if err := g.Replica(0).Handover(t.Context(), ""); err != nil {
				t.Error(err)
			}
			g.put("q", "job")
			g.want(p, "job", time.Second)
		},
	} {
		t.Run(name, func(t *testing.T) {
			withJobs(t, 2, func(t *testing.T, g *jobGroup) {
				g.waiting(g.conn, jobsDo, "idle", "take") // a method's first wait always ends at once
				g.waiting(g.conn, jobsLook, "idle", "look")
				test(t, g)
			})
		})
	}
}

// A call whose wait times out stores no reply under its idempotency key. Two later calls with
// that key take one job between them, wherever the primary crashes, and the second job remains.
func TestRetryOnChangeTakesOneJobPerIdempotencyKey(t *testing.T) {
	for kill := range 12 {
		t.Run(strconv.Itoa(kill), func(t *testing.T) {
			withJobs(t, 3, func(t *testing.T, g *jobGroup) {
				ctx := metadata.AppendToOutgoingContext(t.Context(), "idempotency-key", "1")
				g.wantAt(g.call(ctx, g.conn, jobsDo, "q", "take", 5), "NotFound", 5*time.Second)
				a := g.call(ctx, g.Dial("worker"), jobsDo, "q", "take", 5)
				b := g.call(ctx, g.DialStock("stock", []int{1}), jobsDo, "q", "take", 5)
				time.Sleep(time.Second)
				writes := new(atomic.Int32)
				g.Network().OnWrite(func(l simnet.Link, _ int) bool {
					lost := l.From == "replica0" && int(writes.Add(1)) == 2*kill+1
					if lost {
						g.Crash(0)
					}
					return lost
				})
				g.put("q", "1,2")
				g.want(a, "1", 10*time.Second)
				g.want(b, "1", 10*time.Second)
				g.want(g.call(t.Context(), g.conn, jobsDo, "q", "take", 0), "2", 5*time.Second)
				g.Reap(0)
			})
		})
	}
}

// A waiting call follows its key to another shard, whether one slot moves or the whole shard is
// drained, and a write at the new shard wakes it.
func TestRetryOnChangeFollowsADrainedSlot(t *testing.T) {
	withJobs(t, 0, func(_ *testing.T, g *jobGroup) {
		a := g.AddShard("a", 1)
		b := g.AddShard("b", 1)
		g.InitShards()
		a.TakeKeys("q", "r", "s")
		calls := []pendingCall{g.waiting(g.conn, jobsDo, "q", "take"), g.waiting(g.conn, jobsLook, "r", "look"),
			g.waiting(b.DialStock("stock", []int{0}), jobsPrimary, "s", "take")}
		b.TakeKeys("q")
		g.put("q", "job")
		g.want(calls[0], "job", time.Second)
		a.Drain()
		for i, key := range []string{"r", "s"} {
			g.put(key, "job")
			g.want(calls[i+1], "job", time.Second)
		}
	})
}

func TestRetryOnChangeDoesNotRepeatEffectsOrDelayHandlers(t *testing.T) {
	withJobs(t, 1, func(t *testing.T, g *jobGroup) {
		g.want(g.waiting(g.conn, jobsDo, "q", "effect"), "NotFound", promptly)
		g.want(g.waiting(g.conn, jobsPrimary, "q", "effect"), "NotFound", promptly)
		g.wantRuns(1, func() { g.waiting(g.conn, jobsPost, "q", "take") })
		g.wantRuns(0, func() { g.put("q", "job") })

		caller := understudytest.New(t, 1, func(r grpc.ServiceRegistrar) {
			r.RegisterService(&jobsDesc, &jobService{&jobGroup{self: g.conn}, 1})
		}, understudytest.Name("caller"), understudytest.Tables(jobTable),
			understudytest.ReplicaOptions(replica.WithKey(jobsWatch, "name...")))
		g.want(g.waiting(caller.Dial("client"), jobsDo, "r", "nested:r"), "NotFound", promptly)
	})
}

func TestRetryOnChangeHasAMemoryLimit(t *testing.T) {
	withJobs(t, 1, func(t *testing.T, g *jobGroup) {
		ctx, cancel := context.WithCancel(t.Context())
		greedy := g.Dial("greedy")
		rejected := 0
		var calls []pendingCall
		for i := range 2400 {
			calls = append(calls, g.call(ctx, greedy, jobsDo, fmt.Sprintf("%01000d", i), "take", 3600))
		}
		time.Sleep(time.Second)
		for _, p := range calls {
			if len(p) > 0 {
				g.want(p, "ResourceExhausted", promptly)
				rejected++
			}
		}
		if rejected == 0 || rejected == len(calls) {
			t.Errorf("%d of %d calls were rejected", rejected, len(calls))
		}
		other := g.waiting(g.conn, jobsDo, "q", "take")
		cancel()
		time.Sleep(time.Second)
		again := g.waiting(greedy, jobsDo, strings.Repeat("q", 1000), "take")
		if len(other)+len(again) > 0 {
			t.Error("a call was rejected although there was memory for it")
		}
	}, understudytest.EachReplica(func(string) []replica.Option {
		return []replica.Option{replica.WithMemoryLimit(16 << 20)}
	}))
}

func TestRetryOnChangeDoesNotDelayAStoppingEntryReplica(t *testing.T) {
	withJobs(t, 3, func(t *testing.T, g *jobGroup) {
		p := g.waiting(g.DialStock("stock", []int{1}), jobsDo, "q", "take")
		stopped := make(chan error)
		go func() { stopped <- g.Replica(1).Stop(t.Context()) }()
		g.want(p, "Unavailable", 2*time.Second)
		if err := <-stopped; err != nil {
			t.Error(err)
		}
	})
}

// watching starts a stream with a timeout in seconds. The result receives each key and the status.
func (g *jobGroup) watching(key, op string, timeout int32) pendingCall {
	p := make(pendingCall, 10)
	stream, err := g.conn.NewStream(g.t.Context(), &grpc.StreamDesc{ServerStreams: true}, jobsWatch)
	if err != nil {
		g.t.Fatal(err)
	}
	_ = stream.SendMsg(&jobRequest{Name: key, TypeUrl: op, Number: timeout}) // Receive returns any error
	_ = stream.CloseSend()
	go func() {
		key, err := testservice.Receive(stream)
		for ; err == nil; key, err = testservice.Receive(stream) {
			p <- key
		}
		p <- status.Code(err).String()
	}()
	return p
}

func TestWaitEvaluatesOnlyConditionsWhoseRowsChanged(t *testing.T) {
	withJobs(t, 2, func(t *testing.T, g *jobGroup) {
		above := g.watching("q", "", 0)
		below := g.watching("q/1", "", 0)
		for i := range 50 {
			g.watching(fmt.Sprint("other", i), "", 0)
		}
		time.Sleep(time.Second)
		g.conditions.Store(0)
		g.put("q", "") // holds the streams' keys, but writes a row that neither has read
		g.watching("q", "deadline", 0)
		time.Sleep(time.Second)
		if g.conditions.Load() != 2 {
			t.Errorf("%d conditions were evaluated, want only that of the new stream, twice", g.conditions.Load())
		}
		g.put("q/1", "")
		g.want(above, "q/1", promptly)
		g.put("q", "1/a")
		g.want(above, "q/1/a", promptly)
		g.want(below, "q/1/a", promptly)
		g.wantEqualReplicas()
	})
}

func TestWaitRejectsAContextWithADeadline(t *testing.T) {
	withJobs(t, 1, func(_ *testing.T, g *jobGroup) {
		g.want(g.watching("q", "deadline", 0), "FailedPrecondition", 200*time.Millisecond)
	})
}

func TestWaitingWithoutTables(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		g := &jobGroup{t: t}
		retry := func(context.Context, any, *grpc.UnaryServerInfo, grpc.UnaryHandler) (any, error) {
			return nil, understudy.RetryOnChange(errNoJob, time.Hour)
		}
		g.Cluster = understudytest.New(t, 3, func(r grpc.ServiceRegistrar) replica.Snapshotter {
			r.RegisterService(&jobsDesc, &jobService{g, 0})
			return testservice.NewRoom()
		}, understudytest.ReplicaOptions(replica.WithReplicatedUnaryInterceptor(retry)))
		g.conn = g.Dial("client")
		g.want(g.waiting(g.conn, jobsDo, "q", "take"), "FailedPrecondition", promptly)
		began := time.Now()
		late := g.watching("q", "no tables", 20)
		early := g.watching("q", "no tables", 1)
		g.wantAt(early, "DeadlineExceeded", time.Second)
		g.Kill(0)
		g.wantAt(late, "DeadlineExceeded", 20*time.Second-time.Since(began))
	})
}

// Traps 7 and 9. A parked turn on q/held keeps the primary from ordering the Resume entry for q, so
// the change is pending in every checkpoint and at the takeover.
func TestWaitSurvives(t *testing.T) {
	join := func(g *jobGroup) {
		g.Kill(0)
		g.Primary()
		g.Start(0)
		g.AwaitInSync(2)
		if err := g.Replica(1).Handover(g.t.Context(), ""); err != nil {
			g.t.Error(err)
		}
	}
	cold := understudytest.EachReplica(func(string) []replica.Option {
		return []replica.Option{replica.WithPassive(replica.Cold)}
	})
	for name, tc := range map[string]struct {
		event func(*jobGroup)
		opt   understudytest.Option
	}{
		"failover": {func(g *jobGroup) { g.Kill(0) }, understudytest.Level(understudy.Reflected)},
		"join":     {join, understudytest.Level(understudy.Stable)},
		"cold":     {join, cold},
		"power cut": {func(g *jobGroup) {
			g.PowerCut(0, 1)
			g.Start(0)
			g.Start(1)
			g.AwaitInSync(2)
		}, understudytest.Journals(disks.Sync)},
	} {
		t.Run(name, func(t *testing.T) {
			withJobs(t, 2, func(_ *testing.T, g *jobGroup) {
				g.put("other", "")
				began := time.Now()
				timeout := g.watching("r", "", 30)
				changed := g.watching("q", "", 0)
				time.Sleep(time.Second)
				held := g.waiting(g.conn, jobsDo, "q/held", "hold")
				g.put("q/1", "")
				time.Sleep(time.Second)
				tc.event(g)
				g.put("other", "")
				if len(changed) > 0 {
					t.Errorf("the stream has resumed without its key: %s", <-changed)
				}
				g.release()
				g.want(held, "", time.Second)
				g.want(changed, "q/1", time.Second)
				g.wantAt(timeout, "DeadlineExceeded", 30*time.Second-time.Since(began))
			}, tc.opt)
		})
	}
}

// The restored handler starts its scan in the rows that its condition has last seen.
func TestRestoredScanContinuesInTheCurrentRows(t *testing.T) {
	withJobs(t, 2, func(t *testing.T, g *jobGroup) {
		take := func(key string) { g.want(g.waiting(g.conn, jobsDo, key, "take"), "a", promptly) }
		g.put("q/1", "a")
		g.put("q/2", "a")
		taken := g.watching("q", "taken", 0)
		time.Sleep(time.Second)
		held := g.waiting(g.conn, jobsDo, "q/held", "hold")
		take("q/1")
		g.Kill(0)
		g.Primary()
		g.Start(0)
		g.AwaitInSync(2)
		mustSucceed(t, g.Replica(1).Handover(t.Context(), ""))
		g.release()
		g.want(held, "", time.Second)
		g.want(taken, "q/1/a", time.Second)
		g.put("q/3", "a")
		for _, key := range []string{"q/2", "q/3"} {
			take(key)
			g.want(taken, key+"/a", time.Second)
		}
		g.wantEqualReplicas()
	})
}
