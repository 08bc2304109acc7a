package understudytest_test

import (
	"context"
	"crypto/rand"
	"errors"
	"fmt"
	"io"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/types/known/wrapperspb"

	"github.com/understudy-rpc/understudy"
	"github.com/understudy-rpc/understudy/internal/testutil/testservice"
	"github.com/understudy-rpc/understudy/journal"
	"github.com/understudy-rpc/understudy/replica"
	"github.com/understudy-rpc/understudy/understudytest"
)

type note = wrapperspb.StringValue

const (
	addNote    = "/existing.Notes/Add"
	importNote = "/existing.Notes/Import"
	listNotes  = "/existing.Notes/List"
	scanNotes  = "/existing.Notes/Scan"
)

var notesDesc = testservice.Describe("existing.Notes",
	testservice.Unary("Add", func(n *notes, ctx context.Context, in *note) (*note, error) {
		reply, err := n.add(ctx, n, in.GetValue())
		return wrapperspb.String(reply), err
	}),
	testservice.Streaming[*notes, *note, *note]("Import", false, true, func(n *notes, s grpc.ServerStream) error {
		_ = n.ApplyWrite([]byte(n.stamp()))
		return testservice.Send(s, n.String())
	}),
	testservice.Unary("List", func(n *notes, _ context.Context, _ *note) (*note, error) {
		n.stamp() // must not advance the replicated sequence
		return wrapperspb.String(n.String()), nil
	}).ReadOnly(),
	testservice.Streaming[*notes, *note, *note]("Scan", false, true, func(n *notes, s grpc.ServerStream) error {
		return testservice.Send(s, n.String())
	}).ReadOnly(),
)

// notes is a service with its own storage. Each test supplies the handler of Add.
type notes struct {
	add     addFunc
	env     *replica.Env
	failing atomic.Bool // makes the next write fail

	mu   sync.Mutex
	text string
}

type addFunc func(ctx context.Context, n *notes, text string) (string, error)

func (n *notes) String() string {
	n.mu.Lock()
	defer n.mu.Unlock()
	return n.text
}

func (n *notes) ApplyWrite(write []byte) error {
	if n.failing.Swap(false) {
		return errors.New("disk full")
	}
	n.mu.Lock()
	defer n.mu.Unlock()
	n.text += string(write)
	return nil
}

func (n *notes) Snapshot() (func(io.Writer) error, error) {
	text := n.String()
	return func(w io.Writer) error { _, err := io.WriteString(w, text); return err }, nil
}

func (n *notes) Restore(r io.Reader) error {
	b, err := io.ReadAll(r)
	n.mu.Lock()
	defer n.mu.Unlock()
	n.text = string(b)
	return err
}

func (n *notes) record(ctx context.Context, text string) error {
	return understudy.RecordWrite(ctx, []byte(text), func() error { return n.ApplyWrite([]byte(text)) })
}

func (n *notes) stamp() string {
	var id [8]byte
	_, _ = n.env.Read(id[:])
	return fmt.Sprintf("%x@%d;", id, n.env.Now().UnixNano())
}

func appendNote(_ context.Context, n *notes, text string) (string, error) {
	err := n.ApplyWrite([]byte(text))
	return n.String(), err
}

type notesGroup struct {
	*understudytest.Cluster
	t    *testing.T
	conn *grpc.ClientConn
}

var noteTimer = understudy.NewTimer("note")

func startNotes(t *testing.T, add addFunc, opts ...understudytest.Option) notesGroup {
	c := understudytest.New(t, 3, func(s grpc.ServiceRegistrar) replica.Snapshotter {
		n := &notes{add: add, env: replica.NewEnv(s)}
		s.RegisterService(&notesDesc, n)
		replica.RegisterTimers(s, noteTimer.Handle(func(ctx context.Context, text understudy.Path) error {
			_, err := add(ctx, n, string(text))
			return err
		}))
		return n
	}, opts...)
	return notesGroup{c, t, c.Dial("client")}
}

func (g notesGroup) call(method, text string) (string, error) {
	ctx, cancel := context.WithTimeout(g.t.Context(), 30*time.Second)
	defer cancel()
	reply := new(note)
	if method == addNote || method == listNotes {
		err := g.conn.Invoke(ctx, method, wrapperspb.String(text), reply)
		return reply.GetValue(), err
	}
	s, err := g.conn.NewStream(ctx, &grpc.StreamDesc{ServerStreams: true}, method)
	if err != nil {
		return "", err
	}
	// Receive reports a failure
	_ = testservice.Send(s, text)
	_ = s.CloseSend()
	return testservice.Receive(s)
}

func (g notesGroup) mustCall(method, text string) string {
	g.t.Helper()
	reply, err := g.call(method, text)
	if err != nil {
		g.t.Errorf("%s: %v", method, err)
	}
	return reply
}

func (g notesGroup) wantEverywhere(want string) {
	g.t.Helper()
	if got := g.mustCall(listNotes, ""); got != want {
		g.t.Errorf("state is %q, want %q", got, want)
	}
	if err := g.Compare(replica.ReadCall{Method: listNotes}, replica.ReadCall{Method: scanNotes}); err != nil {
		g.t.Error(err)
	}
}

func (g notesGroup) restart(replicas ...int) {
	g.t.Helper()
	for _, i := range replicas {
		g.Kill(i)
		g.AwaitInSync(2)
		g.Start(i)
		g.AwaitInSync(3)
	}
}

var primaryOnlyNotes = understudytest.ReplicaOptions(replica.WithPrimaryOnly(addNote))

func TestRecordedWritesSurviveErrorsAndPanics(t *testing.T) {
	add := func(ctx context.Context, n *notes, text string) (string, error) {
		switch err := n.record(ctx, text); text {
		case "error":
			return "", status.Error(codes.NotFound, text)
		case "panic":
			panic(text)
		case "huge":
			return "", n.env.RecordWrite(make([]byte, 16<<20), func() error { panic("over the limit") })
		default:
			return rand.Text(), err
		}
	}
	for name, opt := range map[string]understudytest.Option{
		"snapshots": understudytest.Journals(journal.Sync), "replay": understudytest.LogReplay(1 << 20),
	} {
		t.Run(name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				g := startNotes(t, add, primaryOnlyNotes, opt)
				all := ""
				for text, want := range map[string]codes.Code{
					"ok": codes.OK, "error": codes.NotFound, "panic": codes.Internal, "huge": codes.ResourceExhausted,
				} {
					if _, err := g.call(addNote, text); status.Code(err) != want {
						t.Errorf("%s: got %v, want %v", text, err, want)
					}
					all += text
				}
				g.wantEverywhere(all)
				g.restart(0, 1, 2)
				g.wantEverywhere(all)
			})
		})
	}
}

func TestTimerOfAFailedHandlerStaysWithItsRecordedWrites(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		g := startNotes(t, func(ctx context.Context, n *notes, text string) (string, error) {
			if text == "fired" {
				return appendNote(ctx, n, text)
			}
			noteTimer.Set(ctx, "fired", understudy.Now(ctx))
			noteTimer.Set(ctx, "never", time.Unix(1<<62, 0)) // UnixMicro overflows
			return "", errors.Join(n.record(ctx, text), errors.New("failed"))
		}, primaryOnlyNotes)
		if _, err := g.call(addNote, "written,"); err == nil {
			t.Error("the call has succeeded")
		}
		time.Sleep(time.Second)
		g.wantEverywhere("written,fired")
		if got := g.Replica(g.Primary()).Status().Timers; got != (replica.TimerStatus{Pending: 1}) {
			t.Errorf("timers: %+v, want the distant one", got)
		}
	})
}

func TestUnreplicatedWritesAreNeverReadAndAreUndone(t *testing.T) {
	t.Run("memory", func(t *testing.T) { testUnreplicatedWrites(t) })
	t.Run("journal", func(t *testing.T) { testUnreplicatedWrites(t, understudytest.Journals(journal.Sync)) })
	t.Run("replay", func(t *testing.T) { testUnreplicatedWrites(t, understudytest.LogReplay(1<<20)) })
}

func testUnreplicatedWrites(t *testing.T, opts ...understudytest.Option) {
	synctest.Test(t, func(t *testing.T) {
		var runs atomic.Int32
		written := make(chan struct{})
		release := make(chan struct{})
		g := startNotes(t, func(ctx context.Context, n *notes, _ string) (string, error) {
			if runs.Add(1) > 1 {
				return "", n.record(ctx, "kept")
			}
			_ = n.record(ctx, "lost")
			close(written)
			<-release
			return "", n.record(ctx, "late")
		}, append(opts, primaryOnlyNotes)...)
		var calls sync.WaitGroup
		calls.Go(func() { g.mustCall(addNote, "") })
		<-written
		for _, read := range []string{listNotes, scanNotes} {
			calls.Go(func() {
				if got, _ := g.call(read, ""); strings.Contains(got, "lost") {
					t.Errorf("%s returned a write that was not ordered", read)
				}
			})
		}
		time.Sleep(100 * time.Millisecond)
		g.Link(0).Partition()
		g.Network().Pause("replica0")
		calls.Wait()
		g.Link(0).Heal()
		g.Network().Resume("replica0")
		time.Sleep(2 * time.Second) // it must not restore while the handler can still write
		close(release)
		g.AwaitInSync(3)
		g.wantEverywhere("kept")
	})
}

func TestFailedApplyWriteIsRepaired(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		g := startNotes(t, func(ctx context.Context, n *notes, text string) (string, error) {
			return "", n.record(ctx, text)
		}, primaryOnlyNotes, understudytest.AllowMismatches())
		g.State(1).(*notes).failing.Store(true)
		g.mustCall(addNote, "a")
		time.Sleep(2 * time.Second)
		g.wantEverywhere("a")
	})
}

func TestLogReplayRepeatsEnvStreamsAndTimersButNoSideEffects(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		var effects atomic.Int32
		g := startNotes(t, func(ctx context.Context, n *notes, text string) (string, error) {
			if err := n.record(ctx, text); status.Code(err) != codes.FailedPrecondition {
				t.Errorf("RecordWrite in an ordered handler: %v", err)
			}
			if text == "first" {
				noteTimer.Set(ctx, "timer", n.env.Now().Add(time.Millisecond))
			}
			result, _ := understudy.SideEffect(ctx, "effect", func(context.Context) ([]byte, error) {
				effects.Add(1)
				return []byte(n.stamp()), nil
			})
			return appendNote(ctx, n, string(result)+n.stamp())
		}, understudytest.LogReplay(1<<20), understudytest.Journals(journal.Sync))
		g.mustCall(addNote, "first")
		time.Sleep(time.Second)
		g.mustCall(listNotes, "")
		want := g.mustCall(importNote, "")
		for i := range 3 {
			g.Kill(i)
			g.LoseDisk(i)
			g.AwaitInSync(2)
			g.Start(i)
			g.AwaitInSync(3)
		}
		g.PowerCut(0, 1, 2)
		for i := range 3 {
			g.Start(i)
		}
		g.Primary()
		g.AwaitInSync(3)
		g.wantEverywhere(want)
		if got := effects.Load(); got != 2 {
			t.Errorf("%d side effects, want 2", got)
		}
	})
}

func TestFailedLogReplayKeepsTheOldInstance(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		g := startNotes(t, func(_ context.Context, n *notes, text string) (string, error) {
			return rand.Text(), n.ApplyWrite([]byte(text))
		}, understudytest.LogReplay(1<<20), understudytest.AllowMismatches())
		g.mustCall(addNote, "a")
		g.mustCall(addNote, "b")
		time.Sleep(time.Second) // so that no donor has a log that ends before the calls
		g.Start(g.AddReplica())
		time.Sleep(3 * time.Second)
		if s := g.Replica(3).Status(); !strings.Contains(s.JoinFailure, addNote) {
			t.Errorf("joiner does not name the method: %+v", s)
		}
		g.Kill(3)
		if err := g.Replica(1).Promote(t.Context(), true); err != nil {
			t.Fatal(err)
		}
		if got := g.mustCall(listNotes, ""); got != "ab" {
			t.Errorf("state is %q, want ab", got)
		}
	})
}

func TestFullReplayLogRejectsWritesButAllowsJoins(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		const limit = 4096
		g := startNotes(t, appendNote, understudytest.LogReplay(limit))
		want := g.mustCall(addNote, strings.Repeat("x", limit))
		g.restart(0)
		for _, method := range []string{addNote, importNote} {
			if _, err := g.call(method, "y"); status.Code(err) != codes.ResourceExhausted {
				t.Errorf("%s: got %v, want ResourceExhausted", method, err)
			}
		}
		g.wantEverywhere(want)
		if got := g.Replica(0).Status().ReplayLogBytes; got < limit {
			t.Errorf("ReplayLogBytes is %d", got)
		}
	})
}

func TestStatelessReplicaWithStateIsNotElected(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		g := startNotes(t, appendNote, understudytest.Stateless(), understudytest.AllowMismatches())
		g.mustCall(addNote, "a")
		g.AwaitExecuted()
		g.restart(1, 2)
		g.mustCall(addNote, "b")
		time.Sleep(3 * time.Second)
		g.Kill(0)
		time.Sleep(5 * time.Second)
		for i := 1; i < 3; i++ {
			s := g.Replica(i).Status()
			if s.Role == replica.RolePrimary || !strings.Contains(s.Quarantine, "seems to have state") {
				t.Errorf("replica %d: %+v", i, s)
			}
		}
	})
}

func TestCompareFindsSilentDivergenceUnderLoad(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		g := startNotes(t, func(_ context.Context, n *notes, text string) (string, error) {
			return "", n.ApplyWrite([]byte(text))
		})
		var load sync.WaitGroup
		defer load.Wait()
		load.Go(func() {
			for range 100 {
				g.mustCall(addNote, "x")
			}
		})
		probes := [][]replica.ReadCall{nil, {{Method: listNotes}}, {{Method: scanNotes}}}
		for _, calls := range probes {
			if err := g.Compare(calls...); err != nil {
				t.Errorf("%v: %v", calls, err)
			}
		}
		_ = g.State(2).(*notes).ApplyWrite([]byte("y"))
		for _, calls := range probes {
			err := g.Compare(calls...)
			if !errors.Is(err, replica.ErrDiverged) || strings.Contains(err.Error(), "replica1") {
				t.Errorf("%v: got %v, want that only replica2 differs", calls, err)
			}
		}
		if err := g.Compare(replica.ReadCall{Method: addNote}); err == nil {
			t.Error("Compare ran a writing method")
		}
	})
}
