package tasks

import (
	"context"
	"errors"
	"fmt"
	"io"
	"maps"
	"math/rand/v2"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/credentials/insecure"
	"google.golang.org/protobuf/types/known/wrapperspb"

	"github.com/understudy-rpc/understudy"
	pb "github.com/understudy-rpc/understudy/proto/understudy/v1"
	"github.com/understudy-rpc/understudy/replica"
	"github.com/understudy-rpc/understudy/understudytest"
	"github.com/understudy-rpc/understudy/understudytest/simnet"
)

const (
	listDead       = pb.DeadLetterAction_DEAD_LETTER_ACTION_UNSPECIFIED
	retryDead      = pb.DeadLetterAction_DEAD_LETTER_ACTION_RETRY
	discardDead    = pb.DeadLetterAction_DEAD_LETTER_ACTION_DISCARD
	listPending    = pb.DeadLetterAction_DEAD_LETTER_ACTION_LIST_PENDING
	retryPending   = pb.DeadLetterAction_DEAD_LETTER_ACTION_RETRY_PENDING
	discardPending = pb.DeadLetterAction_DEAD_LETTER_ACTION_DISCARD_PENDING
)

// operate sends a request of understudyctl dead-letters to the primary of c. It returns the rows
// that the primary has reported, also with an error.
func operate(
	ctx context.Context, c *understudytest.Cluster, action pb.DeadLetterAction, table, key string,
) (letters []*pb.DeadLettersResponse, _ error) {
	view := c.View()
	primary, _ := view.Locate(view.Primary)
	conn, err := grpc.NewClient("passthrough:///"+primary.PeerAddr,
		grpc.WithContextDialer(c.Network().Dialer("operator")),
		grpc.WithTransportCredentials(insecure.NewCredentials()))
	if err != nil {
		return nil, err
	}
	defer conn.Close()

	ctx, cancel := context.WithTimeout(ctx, 5*time.Second)
	defer cancel()
	stream, err := pb.NewAdminClient(conn).DeadLetters(ctx,
		&pb.DeadLettersRequest{Group: c.Group(), Action: action, Table: table, Key: []byte(key)})
	for err == nil {
		var letter *pb.DeadLettersResponse
		if letter, err = stream.Recv(); err == nil {
			letters = append(letters, letter)
		}
	}
	if errors.Is(err, io.EOF) {
		return letters, nil
	}
	return letters, err
}

// wantOperated fails the test unless the action applies to the given number of rows.
func (g *group) wantOperated(want int, action pb.DeadLetterAction, table, key string) []*pb.DeadLettersResponse {
	g.t.Helper()
	letters, err := operate(g.t.Context(), g.Cluster, action, table, key)
	if len(letters) != want || err != nil {
		g.t.Fatalf("%v of %q at %q has returned %d rows and %v, want %d rows",
			action, table, key, len(letters), err, want)
	}
	return letters
}

// wantTaskStatus checks the counts of the only task of c.
func wantTaskStatus(t *testing.T, c *understudytest.Cluster, want replica.TaskStatus) {
	t.Helper()
	got := c.Replica(c.Primary()).Status().Tasks
	if len(got) == 1 && want.Retrying > 0 { // only a failing task has a last error
		want.LastError = got[0].LastError
		want.LastErrorKey = got[0].LastErrorKey
		want.LastErrorAt = got[0].LastErrorAt
		want.HasErrorText = got[0].HasErrorText
		want.NextRetryAt = got[0].NextRetryAt
	}
	if len(got) != 1 || got[0] != want {
		t.Errorf("got the tasks %+v, want %+v", got, want)
	}
}

// startPayouts starts the tasks ROOT/0 to ROOT/n-1, whose request is the root.
func (g *group) startPayouts(root string, n int) {
	g.t.Helper()
	g.do(root, func(ctx context.Context) {
		for i := range n {
			payout.Start(ctx, understudy.Key(root, fmt.Sprint(i)), wrapperspb.String(root))
		}
	})
}

// useTime is a function run that returns its request after d.
func useTime(d time.Duration) runFunc {
	return func(ctx context.Context, _ string, request *text) (*text, error) {
		select {
		case <-time.After(d):
			return request, nil
		case <-ctx.Done():
			return nil, ctx.Err()
		}
	}
}

func TestListShowsEachPendingTaskItsOwnError(t *testing.T) {
	inBubble(t, func(t *testing.T) {
		run := func(_ context.Context, _ string, root *text) (*text, error) {
			if root.Value == "done" {
				return root, nil
			}
			return nil, errors.New(root.Value + " \xff" + strings.Repeat("é", 1000))
		}
		done := func(context.Context, understudy.Path, *text, *text) error { return errors.New("done has a bug") }
		g := start(t, declare(payout.Handle(run, done)))
		g.startPayouts("503", 480)
		g.startPayouts("400", 20)
		g.startPayouts("done", 1)
		time.Sleep(900 * time.Millisecond)

		// The first word of a task's error is its root.
		wantErrors := func(want map[string]int) {
			t.Helper()
			got := map[string]int{}
			for _, l := range g.wantOperated(501, listPending, "", "") {
				cause, _, _ := strings.Cut(l.GetError(), " ")
				if !strings.HasPrefix(string(l.GetKey()), cause) || codes.Code(l.GetCode()) != codes.Unknown {
					t.Fatalf("got %v", l)
				}
				got[cause]++
			}
			if !maps.Equal(got, want) {
				t.Errorf("got the errors %v, want %v", got, want)
			}
		}
		all := map[string]int{"503": 480, "400": 20, "done": 1}
		wantErrors(all)
		wantTaskStatus(t, g.Cluster, replica.TaskStatus{Name: "payout", Retrying: 501})

		// A successor has only run done, until the next attempts.
		g.must(g.Replica(g.Primary()).Handover(t.Context(), ""))
		wantErrors(map[string]int{"": 500, "done": 1})
		time.Sleep(2 * time.Second)
		wantErrors(all)
	})
}

func TestCommandsSelectEitherPendingTasksOrDeadLetters(t *testing.T) {
	inBubble(t, func(t *testing.T) {
		fail := func(context.Context, string, *text) (*text, error) { return nil, errors.New("503") }
		remind := func(context.Context, understudy.Path) error { return errors.New("bug") }
		s := new(service)
		u := s.release(payout.Handle(fail, nil), mail.Handle(fail, nil), monthly.Handle(remind)).StartUnit(t)
		g := &group{Cluster: u.Cluster, service: s, t: t, conn: u.Dial("client")}
		setTimers := func(key understudy.Path) {
			g.must(g.try(keyless, "any", func(ctx context.Context) { monthly.Set(ctx, key, understudy.Now(ctx)) }))
		}
		g.startPayouts("dead", 2)
		setTimers("dead")
		setTimers("")
		_ = u.Advance(17 * time.Hour) // all attempts fail
		g.conn = u.Dial("later client")
		g.startPayouts("ann", 3)
		g.startPayouts("bob", 1)
		g.must(g.startTask(mail, "ann/1"))
		setTimers("ann")
		_ = u.Advance(0) // the first attempts fail

		g.wantOperated(4, listDead, "", "")
		g.wantOperated(2, listDead, "monthly", "")
		if l := g.wantOperated(2, listDead, "payout", "")[0]; l.GetError() != "503" {
			t.Errorf("the dead letter is %v", l)
		}
		g.wantOperated(5, listPending, "", "")
		g.wantOperated(4, listPending, "payout", "")
		g.wantOperated(4, listPending, "understudy.timer.payout", "")
		g.wantOperated(4, listPending, "", "ann")
		g.wantOperated(0, discardPending, "monthly", "")
		g.wantOperated(0, discardPending, "understudy.ttl", "")
		g.wantOperated(0, discardPending, "", "dead")
		g.wantOperated(0, retryDead, "", "ann")

		for _, table := range []string{"", "payuot", "rows"} {
			_, err := operate(t.Context(), g.Cluster, discardPending, table, "")
			g.wantCode(err, codes.InvalidArgument)
		}

		g.wantOperated(4, discardDead, "", "")
		g.wantOperated(3, discardPending, "payout", "ann")
		g.wantOperated(2, listPending, "", "")
		g.wantPending(payout, "ann/1", false)
		g.wantCode(g.startTask(payout, "ann/1"), codes.AlreadyExists)
	})
}

func TestOneRetryStartsTheBacklogOfAnOutage(t *testing.T) {
	inBubble(t, func(t *testing.T) {
		const backlog = 200
		p := newProvider(t, 200*time.Millisecond)
		var isUp atomic.Bool
		run := func(ctx context.Context, key string, request *text) (*text, error) {
			if !isUp.Load() {
				return nil, errors.New("503")
			}
			return p.run("payout")(ctx, key, request)
		}
		s := new(service)
		u := s.release(payout.Handle(run, record)).StartUnit(t)
		g := &group{Cluster: u.Cluster, service: s, t: t, conn: u.Dial("client")}
		g.startPayouts("ann", backlog)
		_ = u.Advance(time.Hour) // all attempts fail

		// A retry during the outage uses an attempt, and grants no new ones.
		before := g.wantOperated(1, retryPending, "payout", "ann/0")[0].GetAttempts()
		time.Sleep(100 * time.Millisecond)
		g.wantCode(u.Advance(0), codes.Unknown)
		if after := g.wantOperated(1, listPending, "payout", "ann/0")[0].GetAttempts(); after != before+1 {
			t.Errorf("the attempts have changed from %d to %d", before, after)
		}

		isUp.Store(true)
		g.wantOperated(backlog, retryPending, "", "")
		time.Sleep(100 * time.Millisecond)
		if task := g.Replica(0).Status().Tasks[0]; task.Running != 75 || task.Waiting != backlog-75 || task.Lag <= 0 {
			t.Errorf("during the retry, got %+v", task)
		}
		g.wantOperated(0, retryPending, "", "") // it disturbs no attempt

		time.Sleep(time.Second)
		p.wantAttempts(backlog)
		g.wantOperated(0, listPending, "", "")
		wantTaskStatus(t, g.Cluster, replica.TaskStatus{Name: "payout"})
	})
}

func TestResultOfADiscardedAttemptIsDropped(t *testing.T) {
	inBubble(t, func(t *testing.T) {
		reused := understudy.NewTask[*text, *text]("reused", understudy.UniqueKeys)
		g := start(t, declare(reused.Handle(useTime(time.Second), record)))
		g.do("ann", func(ctx context.Context) { reused.Start(ctx, "ann/1", wrapperspb.String("old")) })
		time.Sleep(500 * time.Millisecond)
		if l := g.wantOperated(1, discardPending, "reused", "")[0]; !l.GetRunning() || l.GetRequestJson() != `"old"` {
			t.Errorf("got %v", l)
		}

		// The old result must not end a new task with the same key either.
		g.do("ann", func(ctx context.Context) { reused.Start(ctx, "ann/1", wrapperspb.String("new")) })
		time.Sleep(3 * time.Second)
		g.wantRow("ann/1", "new;")
		wantTaskStatus(t, g.Cluster, replica.TaskStatus{Name: "reused"})
		wantEqualReplicas(t, g.Cluster)
	})
}

func TestDiscardWakesACallThatWaitsForTheTask(t *testing.T) {
	inBubble(t, func(t *testing.T) {
		g := start(t, declare(payout.Handle(useTime(time.Minute), record)))
		g.must(g.startTask(payout, "ann/1"))

		ended := make(chan error)
		go func() {
			_, err := g.call(keyed, "ann", func(ctx context.Context) (string, error) {
				if payout.IsPending(ctx, "ann/1") {
					return "", understudy.RetryOnChange(understudy.ErrTimeout, 30*time.Second)
				}
				return "", nil
			})
			ended <- err
		}()
		time.Sleep(time.Second)
		g.wantPrompt("the waiting call", func() {
			g.wantOperated(1, discardPending, "payout", "")
			g.must(<-ended)
		})
	})
}

func TestStableReadDoesNotShowADiscardThatNoBackupHas(t *testing.T) {
	inBubble(t, func(t *testing.T) {
		g := start(t, declare(payout.Handle(useTime(time.Minute), record)),
			understudytest.ReplicaOptions(replica.WithReadOnly(keyed), replica.WithLevel(understudy.Stable)))
		g.must(g.try(keyless, "ann", func(ctx context.Context) { payout.Start(ctx, "ann/1", new(text)) }))
		primary := g.Primary()
		backups := []int{(primary + 1) % 3, (primary + 2) % 3}
		for _, i := range backups {
			link := simnet.Link{From: fmt.Sprint("replica", primary), To: fmt.Sprint("replica", i)}
			g.Network().Slow(link, 20*time.Millisecond)
		}
		time.Sleep(5 * time.Second)

		var operator sync.WaitGroup
		defer operator.Wait()
		operator.Go(func() { _, _ = operate(t.Context(), g.Cluster, discardPending, "payout", "") })
		isPending := func(ctx context.Context) (string, error) {
			return fmt.Sprint(payout.IsPending(ctx, "ann/1")), nil
		}
		for range 100 {
			time.Sleep(time.Millisecond)
			got, err := g.call(keyed, "ann", isPending)
			g.must(err)
			if got == "false" {
				break
			}
		}

		synctest.Wait() // a backup executes what it has received
		for _, i := range backups {
			if payout.IsPending(g.Replica(i).ReadContext(t.Context()), "ann/1") {
				t.Errorf("replica %d lacks the discard that a client has seen", i)
			}
		}
	})
}

// Retries and discards race with attempts, failovers, handovers and slot moves. The checker knows
// only what the clients and the operator were answered.
func TestDoneCommitsOnceAndNeverAfterADiscard(t *testing.T) {
	for seed := range uint64(2) {
		t.Run(fmt.Sprint(seed), func(t *testing.T) {
			inBubble(t, func(t *testing.T) { raceWithOperator(t, seed) })
		})
	}
}

func raceWithOperator(t *testing.T, seed uint64) {
	var isCalm atomic.Bool
	run := func(ctx context.Context, key string, _ *text) (*text, error) {
		if rand.N(2) == 0 && !isCalm.Load() {
			return nil, errors.New("503")
		}
		return useTime(rand.N(200*time.Millisecond))(ctx, key, wrapperspb.String("done"))
	}
	g := start(t, declare(payout.Handle(run, record)),
		understudytest.ReplicaOptions(replica.WithConcurrencyLimit("payout", 8)))
	g.InitShards()
	shards := []*understudytest.Cluster{g.Cluster, g.AddShard("two", 3)}
	g.Balance(shards[1])
	g.conn = g.Dial("sharded client")

	// The operator discards only the tasks of the roots "drop0" and "drop1".
	roots := []understudy.Path{"keep0", "keep1", "drop0", "drop1"}
	var (
		started   []understudy.Path
		hastened  atomic.Int64
		discarded sync.Map // by key
		workers   sync.WaitGroup
	)
	racing, stop := context.WithCancel(t.Context())
	workers.Go(func() {
		for i := 0; racing.Err() == nil; i++ {
			key := understudy.Key(roots[i%len(roots)], fmt.Sprint(i))
			if g.startTask(payout, key) == nil {
				started = append(started, key)
			}
			time.Sleep(25 * time.Millisecond)
		}
	})
	for _, shard := range shards {
		workers.Go(func() {
			for racing.Err() == nil {
				time.Sleep(rand.N(200 * time.Millisecond))
				retried, _ := operate(t.Context(), shard, retryPending, "", "") // a fault may fail a command
				hastened.Add(int64(len(retried)))
				dropped, _ := operate(t.Context(), shard, discardPending, "payout", fmt.Sprint("drop", rand.N(2)))
				for _, l := range dropped {
					if _, isRepeated := discarded.Swap(understudy.Path(l.GetKey()), true); isRepeated {
						t.Errorf("%s was discarded twice", l.GetKey())
					}
				}
			}
		})
	}

	random := rand.New(rand.NewPCG(seed, 1))
	for i := range 9 {
		time.Sleep(time.Duration(random.Int64N(int64(time.Second))))
		shard := shards[random.IntN(2)]
		switch primary := shard.Primary(); i % 3 {
		case 0:
			shard.Kill(primary)
			shard.Start(primary)
			shard.AwaitInSync(3)
		case 1:
			g.must(shard.Replica(primary).Handover(t.Context(), ""))
		case 2:
			shards[i/3%2].TakeKeys(roots...)
		}
	}
	stop()
	workers.Wait()

	isCalm.Store(true)
	for range 3 {
		for _, shard := range shards {
			_, err := operate(t.Context(), shard, retryPending, "", "")
			g.must(err)
		}
		time.Sleep(2 * time.Second)
	}

	discards := 0
	for _, key := range started {
		commits, err := g.call(keyed, understudy.SplitKey(key)[0], func(ctx context.Context) (string, error) {
			return get(ctx, key), nil
		})
		g.must(err)

		// A discard whose answer was lost leaves a task of its root without a commit, too.
		_, isDiscarded := discarded.Load(key)
		mayBeDiscarded := strings.HasPrefix(string(key), "drop")
		isValid := (commits == "done;" && !isDiscarded) || (commits == "" && mayBeDiscarded)
		if !isValid {
			t.Errorf("%s has the commits %q; discarded: %t", key, commits, isDiscarded)
		}
		if isDiscarded {
			discards++
		}
	}
	if discards == 0 || hastened.Load() == 0 {
		t.Errorf("the operator has discarded %d tasks and retried %d", discards, hastened.Load())
	}
	for _, shard := range shards {
		wantTaskStatus(t, shard, replica.TaskStatus{Name: "payout"})
		wantEqualReplicas(t, shard)
	}
}
