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

// TestPassiveBackupsTakeOver is FIG. 2: no backup executes, the primary dies under load, and later
// its successor. Whoever takes over executes what its state lacks. Who is handed over to has done
// so before calls wait.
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
		understudytest.ReplicaOptions(replica.Passive(standby),
			replica.OnFailover(func(f replica.Failover) { reports <- f })))
	l := startLoad(t, c, 2, 5*time.Millisecond)
	for _, after := range []time.Duration{time.Second, 15 * time.Second} { // with the first state, and a later one
		time.Sleep(after)
		old := c.Primary()
		c.Kill(old)
		report := <-reports
		if report.Replayed < 100 || report.Replayed > 5000 {
			t.Errorf("%v: it has executed %d turns", after, report.Replayed)
		}
		if took := report.Opened.Sub(report.Suspected); took > 100*time.Millisecond {
			t.Errorf("%v: it took %v", after, took)
		}
		c.Start(old)
		c.AwaitInSync(3)
		time.Sleep(5 * time.Second)
		if err := c.Replica(c.Primary()).Handover(t.Context(), ""); err != nil {
			t.Errorf("%v: Handover: %v", after, err)
		}
		<-reports
		if took := l.longest(time.Since(zero) - time.Second); took > 10*time.Millisecond {
			t.Errorf("%v: a handover has held a call up for %v", after, took)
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

// TestReplayIsBounded: a passive backup never has more to execute than the turns of a second, and
// of the time in which it takes another state, whenever the primary dies.
func TestReplayIsBounded(t *testing.T) {
	t.Parallel()
	for k := range steps(8) {
		synctest.Test(t, func(t *testing.T) {
			reports := make(chan replica.Failover, 1)
			c := understudytest.New(t, 2, registerHooked(func(h *hooked) {
				h.handle = func(ctx context.Context, name string) (int64, error) {
					time.Sleep(5 * time.Millisecond) // fake
					return h.ledger.add(ctx, name)
				}
			}), understudytest.Logger(verbose), passive(2),
				understudytest.ReplicaOptions(replica.OnFailover(func(f replica.Failover) { reports <- f })))
			l := startLoad(t, c, 2, 0)
			time.Sleep(5*time.Second + time.Duration(k)*150*time.Millisecond)
			behind := c.Replica(1).Status().Passive.Behind
			c.Kill(0)
			report := <-reports
			if most := 1250 * time.Millisecond; report.Replay > most || behind > most {
				t.Errorf("%d: it has executed %d turns in %v, and had estimated %v", k, report.Replayed, report.Replay,
					behind)
			}
			if differs := (report.Replay - behind).Abs(); differs > 150*time.Millisecond {
				t.Errorf("%d: it has executed for %v, and had estimated %v", k, report.Replay, behind)
			}
			l.finish()
		})
	}
}

// TestPullThatBreaksHarmsNobody: the transfer of a state breaks off behind each chunk. The backup
// stays in-sync, with the state that it had, until another one comes whole.
func TestPullThatBreaksHarmsNobody(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		const chunks = 4
		var broken, written atomic.Int32
		c := understudytest.New(t, 2, registerHooked(func(h *hooked) {
			h.snapshot = func() (func(io.Writer) error, error) {
				write, err := h.ledger.Snapshot()
				return func(w io.Writer) error {
					for n := range chunks {
						if h.host == 0 && written.Load() > 0 && broken.Load() == int32(n) {
							broken.Add(1)
							return errors.New("it breaks here")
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
			time.Sleep(100 * time.Millisecond) // fake
			if written.Load() > 1 {
				break
			}
		}
		if broken.Load() != chunks || written.Load() < 2 {
			t.Errorf("%d transfers broke, %d didn't", broken.Load(), written.Load())
		}
		l.settle([]int{0, 1})
		if after := c.View().InSync; !slices.Equal(after, before) {
			t.Errorf("in-sync were %v, and are %v", before, after)
		}
	})
}

// TestPassiveRestoreFails: a service can't restore a state. While another replica has that, this
// one begins anew; else it tries until it can.
func TestPassiveRestoreFails(t *testing.T) {
	t.Parallel()
	for _, standby := range []replica.Standby{replica.Warm, replica.Cold} {
		synctest.Test(t, func(t *testing.T) {
			var fails atomic.Int32
			c := understudytest.New(t, 2, registerHooked(func(h *hooked) {
				h.restore = func(r io.Reader) error {
					if fails.Add(-1) >= 0 {
						_, _ = r.Read(make([]byte, 10))
						return errors.New("no restore today")
					}
					return h.ledger.Restore(r)
				}
			}), understudytest.Logger(verbose), understudytest.ReplicaOptions(replica.Passive(standby)))
			l := startLoad(t, c, 2, 10*time.Millisecond)
			fails.Store(2)
			time.Sleep(15 * time.Second) // a warm one has taken another state
			c.AwaitInSync(2)
			if standby == replica.Cold {
				fails.Store(2)
			}
			c.Kill(0)
			l.settle([]int{1})
			if n := fails.Load(); n >= 0 {
				t.Errorf("%v: it has not failed", standby)
			}
		})
	}
}

// TestPassiveBackupsOfOpenStreams: people talk all the time, while passive backups take one state
// after the other, and take over. An upload can't be entered again: it keeps them off, until it has
// ended; nobody breaks it.
func TestPassiveBackupsOfOpenStreams(t *testing.T) {
	alternatives(t, 2, func(t *testing.T, level understudy.Level, k int) {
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
				t.Fatalf("saying %q: %v", line, err)
			}
			if got, err := testservice.Receive(stream); err != nil || got != want {
				t.Fatalf("said %q, and heard %q, %v", line, got, err)
			}
		}
		talk("ann", "ann comes")
		for i := range 60 {
			if i == 25 || i == 50 { // behind a state, and just before one
				old := c.Primary()
				c.Kill(old)
				c.Start(old)
			}
			talk(fmt.Sprint(i), fmt.Sprint("ann: ", i))
			time.Sleep(500 * time.Millisecond) // fake
		}
		c.AwaitInSync(3)
		upload, err := openStream(ctx, conn, "Upload")
		if err == nil {
			err = testservice.Send(upload, "x")
		}
		if err != nil {
			t.Fatal(err)
		}
		time.Sleep(30 * time.Second) // fake
		idles := (c.Primary() + 1) % 3
		if k == 0 {
			if s := c.Replica(idles).Status(); s.Passive.KeptOffBy != "/test.Room/Upload" {
				t.Errorf("it is kept off by %q", s.Passive.KeptOffBy)
			}
		}
		if err := upload.CloseSend(); err != nil {
			t.Fatal(err)
		}
		if said, err := testservice.Receive(upload); err != nil || said != "1 texts, 1 bytes" {
			t.Errorf("the upload has brought %q, %v", said, err)
		}
		c.AwaitExecuted()
		if s := c.Replica(idles).Status(); s.Passive.KeptOffBy != "" {
			t.Errorf("it is kept off by %q still", s.Passive.KeptOffBy)
		}
	})
}

// hall is a state without content. Its handlers tell somebody outside when their caller has left.
type hall struct{ replica.Snapshotter }

var hallDesc = testservice.Describe("test.Hall", testservice.Streaming[*hall, *wrapperspb.StringValue,
	*wrapperspb.StringValue]("Stay", true, true, func(_ *hall, stream grpc.ServerStream) error {
	ctx := stream.Context()
	understudy.Local(ctx, new(wrapperspb.BoolValue))
	defer func() { _, _ = understudy.Once(ctx, func(context.Context) ([]byte, error) { return nil, nil }) }()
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

// TestPassiveBackupsDoNothingOutside: a backup that takes a state ends the handlers that have the
// one before. What they would do outside then isn't done, and holds up nobody: else the backup
// would leave the group each time.
func TestPassiveBackupsDoNothingOutside(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c := understudytest.New(t, 3, func(s grpc.ServiceRegistrar) replica.Snapshotter {
			h := &hall{registerLedger(s)}
			s.RegisterService(&hallDesc, h)
			return h
		}, understudytest.Logger(verbose), passive(4))
		stream, err := c.Dial("client").NewStream(t.Context(), &hallDesc.Streams[0], "/test.Hall/Stay")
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
			time.Sleep(time.Second)                              // fake
			if s := c.Replica(2).Status(); s.Lag > time.Second { // which would raise an alarm
				t.Fatalf("a passive backup that is well lags by %v", s.Lag)
			}
			if now := c.View().InSync; !slices.Equal(now, inSync) {
				t.Fatalf("in-sync were %v, and are %v, though nobody has died", inSync, now)
			}
		}
	})
}
