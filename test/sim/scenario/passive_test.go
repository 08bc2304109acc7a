package scenario

import (
	"context"
	"errors"
	"fmt"
	"io"
	"slices"
	"strings"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/protobuf/types/known/wrapperspb"

	"github.com/understudy-rpc/understudy"
	"github.com/understudy-rpc/understudy/internal/testutil/testservice"
	"github.com/understudy-rpc/understudy/replica"
	"github.com/understudy-rpc/understudy/understudytest"
)

// Passive replication (FIG. 2): the primary crashes under load, and later its successor does. Each
// new primary replays the requests since its last checkpoint. In a handover, the successor replays
// them before calls are blocked.
func TestPassiveBackupsTakeOver(t *testing.T) {
	t.Parallel()
	for _, standby := range []replica.Standby{replica.Warm, replica.Cold} {
		for _, level := range levels {
			t.Run(fmt.Sprintf("%v/%v", standby, level), func(t *testing.T) {
				t.Parallel()
				synctest.Test(t, func(t *testing.T) { passiveTakeovers(t, level, standby) })
			})
		}
	}
}

func passiveTakeovers(t *testing.T, level understudy.Level, standby replica.Standby) {
	reports := make(chan replica.Failover, 10)
	c := understudytest.New(t, 3, registerLedger, understudytest.Level(level), understudytest.Logger(verbose),
		understudytest.ReplicaOptions(replica.WithPassive(standby),
			replica.WithFailoverHook(func(f replica.Failover) { reports <- f })))
	l := startLoad(t, c, 2, 5*time.Millisecond)
	for _, after := range []time.Duration{time.Second, 15 * time.Second} { // before and after a checkpoint refresh
		time.Sleep(after)
		old := c.Primary()
		c.Kill(old)
		report := <-reports
		if report.Replayed < 100 || report.Replayed > 5000 {
			t.Errorf("after %v: replayed %d entries, want 100 to 5000", after, report.Replayed)
		}
		if took := report.ServingAt.Sub(report.SuspectedAt); took > 100*time.Millisecond {
			t.Errorf("after %v: the failover took %v, want at most 100ms", after, took)
		}
		c.Start(old)
		c.AwaitInSync(3)
		time.Sleep(5 * time.Second)
		if err := c.Replica(c.Primary()).Handover(t.Context(), ""); err != nil {
			t.Errorf("%v: Handover: %v", after, err)
		}
		<-reports
		if took := l.longest(time.Since(fakeStart) - time.Second); took > 10*time.Millisecond {
			t.Errorf("after %v: the handover delayed a call by %v, want at most 10ms", after, took)
		}
	}
	l.finish()
	alive := []int{0, 1, 2}
	if standby == replica.Warm {
		c.AwaitExecuted()
	} else {
		alive = []int{c.Primary()}
	}
	l.check(alive)
}

// Whenever the primary crashes, a passive backup has at most one second of work to replay, plus the
// work that arrives during one checkpoint transfer.
func TestReplayIsBounded(t *testing.T) {
	t.Parallel()
	for k := range steps(8) {
		synctest.Test(t, func(t *testing.T) {
			reports := make(chan replica.Failover, 1)
			c := newReflected(t, 2, registerHooked(func(h *hooked) {
				h.handle = func(ctx context.Context, name string) (int64, error) {
					time.Sleep(5 * time.Millisecond)
					return h.ledger.add(ctx, name)
				}
			}), understudytest.Logger(verbose), passive(2),
				understudytest.ReplicaOptions(replica.WithFailoverHook(func(f replica.Failover) { reports <- f })))
			l := startLoad(t, c, 2, 0)
			time.Sleep(5*time.Second + time.Duration(k)*150*time.Millisecond)
			behind := c.Replica(1).Status().Passive.Behind
			c.Kill(0)
			report := <-reports
			if limit := 1250 * time.Millisecond; report.Replay > limit || behind > limit {
				t.Errorf("step %d: replay of %d entries took %v (estimate %v), want at most 1.25s",
					k, report.Replayed, report.Replay,
					behind)
			}
			if diff := (report.Replay - behind).Abs(); diff > 150*time.Millisecond {
				t.Errorf("step %d: replay took %v, want within 150ms of the estimate %v", k, report.Replay, behind)
			}
			l.finish()
		})
	}
}

// A checkpoint transfer fails at each chunk in turn. The backup stays in-sync and keeps its
// previous checkpoint until a transfer completes.
func TestPassiveBackupSurvivesFailedCheckpointTransfer(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		const chunks = 4
		var broken, written atomic.Int32
		c := newReflected(t, 2, registerHooked(func(h *hooked) {
			h.snapshot = func() (func(io.Writer) error, error) {
				write, err := h.ledger.Snapshot()
				return func(w io.Writer) error {
					for n := range chunks {
						if h.host == 0 && written.Load() > 0 && broken.Load() == int32(n) {
							broken.Add(1)
							return errors.New("injected snapshot failure")
						}
						if _, err := w.Write([]byte(strings.Repeat(" ", 256<<10))); err != nil {
							return err
						}
					}
					written.Add(1)
					return write(w)
				}, err
			}
		}), understudytest.Logger(verbose), passive(2))
		before := c.View().InSync
		l := startLoad(t, c, 2, 10*time.Millisecond)
		for range 600 {
			time.Sleep(100 * time.Millisecond)
			if written.Load() > 1 {
				break
			}
		}
		if broken.Load() != chunks || written.Load() < 2 {
			t.Errorf("%d transfers failed and %d succeeded, want 4 and at least 2", broken.Load(), written.Load())
		}
		l.settle([]int{0, 1})
		if after := c.View().InSync; !slices.Equal(after, before) {
			t.Errorf("in-sync set changed from %v to %v", before, after)
		}
	})
}

// When Restore fails, a passive backup rejoins if another replica has the state, and otherwise
// retries until Restore succeeds.
func TestPassiveBackupRecoversFromFailedRestore(t *testing.T) {
	t.Parallel()
	for _, standby := range []replica.Standby{replica.Warm, replica.Cold} {
		synctest.Test(t, func(t *testing.T) {
			var fails atomic.Int32
			c := newReflected(t, 2, registerHooked(func(h *hooked) {
				h.restore = func(r io.Reader) error {
					if fails.Add(-1) >= 0 {
						_, _ = r.Read(make([]byte, 10))
						return errors.New("injected restore failure")
					}
					return h.ledger.Restore(r)
				}
			}), understudytest.Logger(verbose), understudytest.ReplicaOptions(replica.WithPassive(standby)))
			l := startLoad(t, c, 2, 10*time.Millisecond)
			fails.Store(2)
			time.Sleep(15 * time.Second) // a warm backup restores a new checkpoint in this time
			c.AwaitInSync(2)
			if standby == replica.Cold {
				fails.Store(2)
			}
			c.Kill(0)
			l.settle([]int{1})
			if n := fails.Load(); n >= 0 {
				t.Errorf("%v: Restore was not retried after the injected failures", standby)
			}
		})
	}
}

// A chat stream stays open while passive backups refresh their checkpoints and take over. An upload
// cannot be resumed, so it blocks refreshes until it ends, but it is not aborted.
func TestPassiveBackupsWithOpenStreams(t *testing.T) {
	forEachLevel(t, 2, func(t *testing.T, level understudy.Level, k int) {
		c := understudytest.New(t, 3, registerRoom, understudytest.Level(level), understudytest.Logger(verbose),
			passive(7-k))
		ctx, cancel := context.WithTimeout(t.Context(), 5*time.Minute)
		defer cancel()
		conn := c.Dial("client")
		stream, err := openStream(ctx, conn, "Talk")
		if err != nil {
			t.Fatal(err)
		}
		talk := func(line, want string) {
			t.Helper()
			if err := testservice.Send(stream, line); err != nil {
				t.Fatalf("Send(%q): %v", line, err)
			}
			if got, err := testservice.Receive(stream); err != nil || got != want {
				t.Fatalf("after sending %q: Receive() = %q, %v", line, got, err)
			}
		}
		talk("ann", "ann comes")
		for i := range 60 {
			if i == 25 || i == 50 { // just after a refresh, and just before one
				old := c.Primary()
				c.Kill(old)
				c.Start(old)
			}
			talk(fmt.Sprint(i), fmt.Sprint("ann: ", i))
			time.Sleep(500 * time.Millisecond)
		}
		c.AwaitInSync(3)
		upload, err := openStream(ctx, conn, "Upload")
		if err == nil {
			err = testservice.Send(upload, "x")
		}
		if err != nil {
			t.Fatal(err)
		}
		time.Sleep(30 * time.Second)
		backup := (c.Primary() + 1) % 3
		if k == 0 {
			if s := c.Replica(backup).Status(); s.Passive.BlockedBy != "/test.Room/Upload" {
				t.Errorf("BlockedBy = %q, want the Upload method", s.Passive.BlockedBy)
			}
		}
		if err := upload.CloseSend(); err != nil {
			t.Fatal(err)
		}
		if reply, err := testservice.Receive(upload); err != nil || reply != "1 texts, 1 bytes" {
			t.Errorf("upload returned %q, %v", reply, err)
		}
		c.AwaitExecuted()
		if s := c.Replica(backup).Status(); s.Passive.BlockedBy != "" {
			t.Errorf("BlockedBy = %q after the upload ended, want empty", s.Passive.BlockedBy)
		}
	})
}

// A cold backup calls Restore, which would end the handlers, only if it takes over again.
func TestColdFormerPrimaryEndsItsStreamHandlers(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c := understudytest.New(t, 2, registerRoom, understudytest.Logger(verbose),
			understudytest.ReplicaOptions(replica.WithPassive(replica.Cold)))
		stream, err := openStream(t.Context(), c.Dial("client"), "Talk")
		wantOutcome(t, err, "")
		talk := func(line, want string) {
			t.Helper()
			wantOutcome(t, testservice.Send(stream, line), "")
			if got, err := testservice.Receive(stream); err != nil || got != want {
				t.Fatalf("after sending %q: Receive() = %q, %v", line, got, err)
			}
		}
		talk("ann", "ann comes")
		wantOutcome(t, c.Replica(0).Handover(t.Context(), ""), "")
		talk("1", "ann: 1")
		time.Sleep(15 * time.Second) // the former primary fetches a checkpoint
		if got := c.State(0).(*testservice.Room).Lines(); !slices.Contains(got, "ann is gone") {
			t.Errorf("the former primary has the lines %q, want its handler to have returned", got)
		}
		c.Kill(1)
		talk("2", "ann: 2")
		if got := c.State(0).(*testservice.Room).Lines(); slices.Contains(got, "ann is gone") {
			t.Errorf("the group has the lines %q, want no trace of the former handler", got)
		}
	})
}

// echoService echoes stream messages and runs a side effect when the stream ends.
type echoService struct{ replica.Snapshotter }

var echoDesc = testservice.Describe("test.Echo", testservice.Streaming[*echoService, *wrapperspb.StringValue,
	*wrapperspb.StringValue]("Echo", true, true, func(_ *echoService, stream grpc.ServerStream) error {
	ctx := stream.Context()
	understudy.StreamState(ctx, new(wrapperspb.BoolValue))
	defer func() { _, _ = understudy.SideEffect(ctx, "effect", noEffect) }()
	for {
		line, err := testservice.Receive(stream)
		if err == nil {
			err = testservice.Send(stream, line)
		}
		if err != nil {
			return err
		}
	}
}))

// Restoring a checkpoint ends a passive backup's stream handlers. Side effects in their cleanup
// must neither run nor block, or the backup would leave the group at every refresh.
func TestPassiveBackupsPerformNoSideEffects(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c := newReflected(t, 3, func(s grpc.ServiceRegistrar) replica.Snapshotter {
			h := &echoService{registerLedger(s)}
			s.RegisterService(&echoDesc, h)
			return h
		}, understudytest.Logger(verbose), passive(4))
		stream, err := c.Dial("client").NewStream(t.Context(), &echoDesc.Streams[0], "/test.Echo/Echo")
		if err != nil {
			t.Fatal(err)
		}
		inSync := c.View().InSync
		for range 60 {
			if err := testservice.Send(stream, "x"); err != nil {
				t.Fatal(err)
			}
			if _, err := testservice.Receive(stream); err != nil {
				t.Fatal(err)
			}
			time.Sleep(time.Second)
			if s := c.Replica(2).Status(); s.Lag > time.Second { // would trigger an alert
				t.Fatalf("healthy passive backup reports a lag of %v, want at most 1s", s.Lag)
			}
			if now := c.View().InSync; !slices.Equal(now, inSync) {
				t.Fatalf("in-sync set changed from %v to %v without a failure", inSync, now)
			}
		}
	})
}
