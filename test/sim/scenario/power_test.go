package scenario

import (
	"context"
	"errors"
	"fmt"
	"log/slog"
	"maps"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/credentials/insecure"
	"google.golang.org/grpc/status"

	"github.com/understudy-rpc/understudy"
	"github.com/understudy-rpc/understudy/internal/testutil/fakedisk"
	"github.com/understudy-rpc/understudy/internal/testutil/testservice"
	disks "github.com/understudy-rpc/understudy/journal"
	pb "github.com/understudy-rpc/understudy/proto/understudy/v1"
	"github.com/understudy-rpc/understudy/replica"
	"github.com/understudy-rpc/understudy/understudytest"
	"github.com/understudy-rpc/understudy/understudytest/simnet"
)

// callers runs clients that each increment their own counter in a loop and verify the results.
type callers struct {
	stop context.CancelFunc
	done sync.WaitGroup

	mu       sync.Mutex // guards the fields below
	accepted map[string]int64
	dataLoss map[string]error // by client, the DataLoss error since its last reply, if any
	losses   int
	failures []string
}

func startCallers(t *testing.T, n int, conn func(host string) *grpc.ClientConn) *callers {
	ctx, cancel := context.WithCancel(t.Context())
	c := &callers{stop: cancel, accepted: map[string]int64{}, dataLoss: map[string]error{}}
	t.Cleanup(cancel)
	for i := range n {
		name := fmt.Sprintf("client%d", i)
		at := conn(name)
		c.done.Go(func() {
			for ctx.Err() == nil {
				k, err := add(ctx, at, name)
				c.record(name, k, err)
				time.Sleep(time.Millisecond)
			}
		})
	}
	return c
}

func (c *callers) record(name string, k int64, err error) {
	c.mu.Lock()
	defer c.mu.Unlock()
	switch code := status.Code(err); {
	case err == nil && k != c.accepted[name]+1 && (c.dataLoss[name] == nil || k > c.accepted[name]):
		c.failures = append(c.failures, fmt.Sprintf("%s: counter returned %d after %d", name, k, c.accepted[name]))
		fallthrough
	case err == nil:
		c.accepted[name] = k
		c.dataLoss[name] = nil
	case code == codes.DataLoss:
		c.dataLoss[name] = err
		c.losses++
	case code != codes.Unavailable && code != codes.Canceled: // rejections and shutdown are expected
		c.failures = append(c.failures, fmt.Sprintf("%s: unexpected error: %v", name, err))
	}
}

// finish stops the clients and returns any failures that they recorded.
func (c *callers) finish() error {
	c.stop()
	c.done.Wait()
	var errs []error
	for _, w := range c.failures {
		errs = append(errs, errors.New(w))
	}
	return errors.Join(errs...)
}

func (c *callers) calls() (sum int64) {
	c.mu.Lock()
	defer c.mu.Unlock()
	for _, n := range c.accepted {
		sum += n
	}
	return sum
}

func TestPowerCutLosesNothingWithSyncJournals(t *testing.T) {
	for _, back := range [][]int{{0, 1, 2}, {2, 1, 0}, {1}, {2}, {0, 2}} {
		t.Run(fmt.Sprint(back), func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				c := understudytest.New(t, 3, registerCounter, understudytest.Level(understudy.Stable),
					understudytest.Journals(disks.Sync), understudytest.Logger(verbose))
				c.SetMinInSync(min(len(back), 2))
				load := startCallers(t, 3, func(host string) *grpc.ClientConn { return c.Dial(host) })
				for round := range 3 {
					time.Sleep(time.Second + time.Duration(round)*137*time.Microsecond)
					c.PowerCut(0, 1, 2)
					time.Sleep(time.Duration(round) * time.Second)
					before := load.calls()
					began := time.Now()
					for _, i := range back {
						c.Start(i)
					}
					c.Primary()
					for load.calls() < before+10 {
						time.Sleep(time.Millisecond)
					}
					t.Logf("calls resumed after %v", time.Since(began))
					for i := range 3 {
						if !slices.Contains(back, i) {
							c.Start(i)
						}
					}
					c.AwaitInSync(3)
				}
				if err := load.finish(); err != nil || load.losses > 0 {
					t.Errorf("got error %v and %d DataLoss errors, want none", err, load.losses)
				}
				c.AwaitExecuted()
			})
		})
	}
}

// A passive replica's journal has its last checkpoint and the requests since. After a power cut,
// the new primary replays only those requests.
func TestPassiveReplicasSurvivePowerCut(t *testing.T) {
	for _, standby := range []replica.Standby{replica.Warm, replica.Cold} {
		for _, back := range [][]int{{0, 1, 2}, {2}} {
			t.Run(fmt.Sprint(standby, back), func(t *testing.T) {
				synctest.Test(t, func(t *testing.T) {
					reports := make(chan replica.Failover, 10)
					c := understudytest.New(t, 3, registerCounter, understudytest.Level(understudy.Stable),
						understudytest.Journals(disks.Sync), understudytest.Logger(verbose),
						understudytest.ReplicaOptions(replica.WithPassive(standby),
							replica.WithFailoverHook(func(f replica.Failover) { reports <- f })))
					c.SetMinInSync(min(len(back), 2))
					load := startCallers(t, 1, func(host string) *grpc.ClientConn { return c.Dial(host) })
					for _, d := range []time.Duration{12 * time.Second, time.Second} {
						time.Sleep(d)
						all := load.calls()
						c.PowerCut(0, 1, 2)
						for _, i := range back {
							c.Start(i)
						}
						if f := <-reports; int64(f.Replayed) > all*2/3 {
							t.Errorf("of %d calls, %s replayed %d, want at most two thirds", all, f.To, f.Replayed)
						}
						for i := range 3 {
							if !slices.Contains(back, i) {
								c.Start(i)
							}
						}
						c.AwaitInSync(3)
						if load.calls() < all {
							t.Errorf("the total count fell from %d to %d", all, load.calls())
						}
					}
					if err := load.finish(); err != nil || load.losses > 0 {
						t.Errorf("got error %v and %d DataLoss errors, want none", err, load.losses)
					}
				})
			})
		}
	}
}

// With Async journals a power cut loses at most the last 50 ms of writes, and the affected clients
// receive DataLoss.
func TestPowerCutWithAsyncJournalsReportsDataLoss(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c := understudytest.New(t, 3, registerCounter, understudytest.Level(understudy.Stable),
			understudytest.Journals(disks.Async), understudytest.Logger(verbose))
		load := startCallers(t, 5, func(host string) *grpc.ClientConn { return c.Dial(host) })
		for round := range 5 {
			time.Sleep(time.Second + time.Duration(round)*13*time.Millisecond)
			before := load.counts()
			time.Sleep(60 * time.Millisecond)
			c.PowerCut(0, 1, 2)
			for _, i := range []int{1, 2, 0} {
				c.Start(i)
			}
			c.AwaitInSync(3)
			c.AwaitExecuted()
			time.Sleep(time.Second)
			for name, now := range load.counts() {
				if now < before[name] {
					t.Errorf("%s: counter was %d well before the power cut and is now %d", name, before[name], now)
				}
			}
			t.Logf("%d DataLoss errors so far", load.losses)
		}
		if err := load.finish(); err != nil {
			t.Error(err)
		}
		if load.losses == 0 {
			t.Error("got no DataLoss error, want at least one")
		}
	})
}

func (c *callers) counts() map[string]int64 {
	c.mu.Lock()
	defer c.mu.Unlock()
	return maps.Clone(c.accepted)
}

// killTogether crashes all replica processes at once. Their machines stay up, so unsynced writes
// survive.
func killTogether(c *understudytest.Cluster) {
	for i := range 3 {
		c.Crash(i)
	}
	for i := range 3 {
		c.Kill(i)
	}
}

func TestCrashOfAllReplicasLosesNothingWhileClientsLive(t *testing.T) {
	for _, level := range []understudy.Level{understudy.Reflected, understudy.Stable} {
		t.Run(level.String(), func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				c := understudytest.New(t, 3, registerCounter, understudytest.Level(level),
					understudytest.Journals(disks.Async), understudytest.Logger(verbose))
				load := startCallers(t, 3, func(host string) *grpc.ClientConn { return c.Dial(host) })
				for round := range 3 {
					time.Sleep(time.Second + time.Duration(round)*137*time.Microsecond)
					killTogether(c)
					for i := range 3 {
						c.Start(i)
					}
					c.AwaitInSync(3)
				}
				if err := load.finish(); err != nil || load.losses > 0 {
					t.Errorf("got error %v and %d DataLoss errors, want none", err, load.losses)
				}
				c.AwaitExecuted()
			})
		})
	}
}

// A replica that has lost its disk must wait for a peer with the state, although its name is still
// in the in-sync set. So must a replica that was evicted before the power cut.
func TestReplicaWithoutCurrentJournalWaitsForPeers(t *testing.T) {
	for _, cause := range []string{"lost", "evicted"} {
		t.Run(cause, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				c := understudytest.New(t, 3, registerCounter, understudytest.Level(understudy.Stable),
					understudytest.Journals(disks.Sync), understudytest.Logger(verbose))
				load := startCallers(t, 3, func(host string) *grpc.ClientConn { return c.Dial(host) })
				if cause == "evicted" {
					c.Kill(2)
					c.AwaitInSync(2)
				}
				time.Sleep(time.Second)
				c.PowerCut(0, 1)
				if cause == "lost" {
					c.PowerCut(2)
					c.LoseDisk(2)
				}
				c.Start(2)
				time.Sleep(5 * time.Second)
				if role := c.Replica(2).Status().Role; role != replica.RoleJoining {
					t.Errorf("replica without the state has role %s, want joining", role)
				}
				c.Start(1)
				c.Start(0)
				c.AwaitInSync(3)
				if err := load.finish(); err != nil || load.losses > 0 {
					t.Errorf("got error %v and %d DataLoss errors, want none", err, load.losses)
				}
				c.AwaitExecuted()
			})
		})
	}
}

func TestFailedDiskStopsOnlyItsReplica(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		broken := fakedisk.New(disks.Sync, 0)
		t.Cleanup(broken.Crash)
		c := newReflected(t, 3, registerCounter, understudytest.Journals(disks.Sync),
			understudytest.Logger(verbose), understudytest.EachReplica(func(host string) []replica.Option {
				if host != "replica0" {
					return nil
				}
				return []replica.Option{replica.WithJournal(broken.Open())}
			}))
		load := startCallers(t, 3, func(host string) *grpc.ClientConn { return c.Dial(host) })
		time.Sleep(100 * time.Millisecond)
		broken.Break()
		c.AwaitInSync(2)
		before := load.calls()
		time.Sleep(time.Second)
		if err := load.finish(); err != nil || load.losses > 0 || load.calls() < before+100 {
			t.Errorf("got error %v, %d DataLoss errors and %d calls after the disk failed",
				err, load.losses, load.calls()-before)
		}
		if err := c.AwaitExit(0); err == nil || !strings.Contains(err.Error(), "the disk is broken") {
			t.Errorf("Serve returned %v, want the disk's error", err)
		}
	})
}

// A primary whose disk stays full hands over before its journal fails. If all disks are full, the
// replicas do not keep handing over to each other.
func TestAPrimaryWithAFullDiskHandsOver(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		kept := map[string]*fakedisk.Disk{}
		for i := range 3 {
			d := fakedisk.New(disks.Sync, 0)
			t.Cleanup(d.Crash)
			kept[fmt.Sprintf("replica%d", i)] = d
		}
		c := newReflected(t, 3, registerCounter, understudytest.Journals(disks.Sync),
			understudytest.Logger(verbose), understudytest.EachReplica(func(host string) []replica.Option {
				return []replica.Option{replica.WithJournal(kept[host].Open())}
			}))
		load := startCallers(t, 3, func(host string) *grpc.ClientConn { return c.Dial(host) })
		time.Sleep(time.Second)
		kept["replica0"].Fill(true)
		time.Sleep(3 * time.Second)
		if now := c.Replica(0).Status(); now.Role != replica.RoleBackup || c.Primary() == 0 {
			t.Errorf("replica with the full disk has role %s, want backup", now.Role)
		}
		kept["replica1"].Fill(true)
		kept["replica2"].Fill(true)
		time.Sleep(5 * time.Second)
		before := c.View().Epoch
		time.Sleep(3 * time.Second)
		if after := c.View().Epoch; after != before {
			t.Errorf("epoch changed from %d to %d while all disks were full", before, after)
		}
		if err := load.finish(); err != nil || load.losses > 0 {
			t.Errorf("got error %v and %d DataLoss errors, want none", err, load.losses)
		}
	})
}

// A version may replay another version's journal only if it is declared compatible.
func TestIncompatibleVersionCannotRecoverJournal(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		options := []replica.Option{replica.WithVersion("1")}
		c := newReflected(t, 2, registerCounter, understudytest.Journals(disks.Sync),
			understudytest.Logger(verbose),
			understudytest.EachReplica(func(string) []replica.Option { return options }))
		conn := c.Dial("client")
		if _, err := add(t.Context(), conn, "x"); err != nil {
			t.Fatal(err)
		}
		time.Sleep(time.Second)
		c.PowerCut(0, 1)
		options = []replica.Option{replica.WithVersion("2")}
		c.Start(0)
		if err := c.AwaitExit(0); err == nil ||
			!strings.Contains(err.Error(), `replica.WithCompatibleVersions("1")`) {
			t.Errorf("Serve returned %v, want an error that suggests WithCompatibleVersions", err)
		}
		options = append(options, replica.WithCompatibleVersions("1"))
		c.Start(0)
		c.Start(1)
		time.Sleep(time.Second)
		acceptReplays(c, 0)
		c.AwaitInSync(2)
		if n, err := add(t.Context(), conn, "x"); n != 2 || err != nil {
			t.Errorf("add() = %d, %v; want 2", n, err)
		}
	})
}

func TestJournalOfAnotherReplicaIsRejected(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		journals := map[string]*fakedisk.Disk{}
		t.Cleanup(func() {
			for _, d := range journals {
				d.Crash()
			}
		})
		c := newReflected(t, 2, registerCounter, understudytest.Journals(disks.Sync),
			understudytest.Logger(verbose), understudytest.EachReplica(func(host string) []replica.Option {
				if host == "replica2" {
					host = "replica1"
				}
				if journals[host] == nil {
					journals[host] = fakedisk.New(disks.Sync, 0)
				}
				return []replica.Option{replica.WithJournal(journals[host].Open())}
			}))
		c.Kill(1)
		other := c.AddReplica()
		c.Start(other)
		err := c.AwaitExit(other)
		if owner := new(disks.OwnerError); !errors.As(err, &owner) || owner.Has.Replica != "replica1" {
			t.Errorf("Serve returned %v, want an OwnerError that names replica1", err)
		}
		if !strings.Contains(fmt.Sprint(err), "start with -name replica1") {
			t.Errorf("Serve returned %v, want the remedy for a host whose name has changed", err)
		}
		journals["replica1"].Crash()
		journals["replica1"] = fakedisk.New(disks.Async, 0)
		c.Start(1)
		if refusal := new(replica.IncompatibleError); !errors.As(c.AwaitExit(1), &refusal) ||
			refusal.Field != "durability" {
			t.Errorf("Serve with an Async journal returned %v, want a durability mismatch", refusal)
		}
	})
}

// A session that was opened just before a power cut is lost entirely. Its client must still receive
// DataLoss.
func TestSessionLostInPowerCutReportsDataLoss(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c := understudytest.New(t, 3, registerCounter, understudytest.Level(understudy.Stable),
			understudytest.Journals(disks.Async), understudytest.Logger(verbose))
		conn := c.Dial("client")
		n, err := add(t.Context(), conn, "x")
		if n != 1 || err != nil {
			t.Fatal(n, err)
		}
		c.PowerCut(0, 1, 2)
		for i := range 3 {
			c.Start(i)
		}
		if n, err = add(t.Context(), conn, "x"); status.Code(err) != codes.DataLoss {
			t.Errorf("add() = %d, %v; want DataLoss", n, err)
		}
		for status.Code(err) == codes.DataLoss { // the next call may report the loss too
			n, err = add(t.Context(), conn, "x")
		}
		if n != 1 || err != nil {
			t.Errorf("add() = %d, %v; want 1", n, err)
		}
	})
}

// logBuffer collects log output.
type logBuffer struct {
	mu   sync.Mutex
	text strings.Builder
}

func (l *logBuffer) Write(b []byte) (int, error) {
	l.mu.Lock()
	defer l.mu.Unlock()
	return l.text.Write(b)
}

func (l *logBuffer) has(line string) bool {
	l.mu.Lock()
	defer l.mu.Unlock()
	return strings.Contains(l.text.String(), line)
}

// A replica that was down briefly needs no snapshot. It recovers from its journal and fetches the
// missing entries from a peer.
func TestRestartedReplicaCatchesUpFromLog(t *testing.T) {
	for _, durability := range []disks.Durability{disks.Async, disks.Sync} {
		t.Run(durability.String(), func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				var logged logBuffer
				log := slog.New(slog.NewTextHandler(&logged, nil))
				c := understudytest.New(t, 3, registerCounter, understudytest.Level(understudy.Stable),
					understudytest.Journals(durability), understudytest.Logger(log))
				load := startCallers(t, 1, func(host string) *grpc.ClientConn { return c.Dial(host) })
				for round := range 2 {
					time.Sleep(100 * time.Millisecond)
					victim := (c.Primary() + round) % 3
					c.Kill(victim)
					c.AwaitInSync(2)
					time.Sleep(100 * time.Millisecond)
					c.Start(victim)
					c.AwaitInSync(3)
					if !logged.has("catching up from journal") || logged.has("fetching a checkpoint") {
						t.Error("replica rejoined from a snapshot, want catch-up from the log")
					}
				}
				if err := load.finish(); err != nil || load.losses > 0 {
					t.Errorf("got error %v and %d DataLoss errors, want none", err, load.losses)
				}
				c.AwaitExecuted()
				for i := range 3 {
					if got, want := fmt.Sprint(c.State(i)), fmt.Sprint(c.State(0)); got != want {
						t.Errorf("replica %d has state %s, replica 0 has %s", i, got, want)
					}
				}
			})
		})
	}
}

// A journal can have more entries after its checkpoint than a joiner may buffer. The primary must
// not drop the replica while it executes them, or it would do so on every attempt.
func TestReplicaWithLongJournalRejoins(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		log := &logRecorder{}
		c := newReflected(t, 3, registerHooked(func(h *hooked) {
			h.handle = func(ctx context.Context, name string) (int64, error) {
				time.Sleep(50 * time.Millisecond)
				return h.ledger.add(ctx, name)
			}
		}), log.option(), understudytest.Journals(disks.Sync),
			understudytest.ReplicaOptions(replica.WithMemoryLimit(32<<20)))
		conn := c.Dial("client")
		for range 31 { // just below half of the memory limit, which triggers a checkpoint
			if _, err := add(t.Context(), conn, strings.Repeat("x", 512<<10)); err != nil {
				t.Fatal(err)
			}
		}
		victim := c.Primary()
		c.Kill(victim)
		c.AwaitInSync(2)
		c.Start(victim)
		c.AwaitInSync(3)
		if dropped := log.lines("disconnected joiner"); len(dropped) > 0 {
			t.Errorf("the primary dropped the joiner: %s", dropped)
		}
		log.want(t, "catching up from journal")
	})
}

// A hung disk stalls the group for a few seconds, until its replica leaves the in-sync set.
func TestReplicaWithHungDiskIsEvicted(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		hanging := fakedisk.New(disks.Sync, 0)
		t.Cleanup(hanging.Crash)
		c := understudytest.New(t, 3, registerCounter, understudytest.Level(understudy.Stable),
			understudytest.Journals(disks.Sync), understudytest.Logger(verbose),
			understudytest.EachReplica(func(host string) []replica.Option {
				if host != "replica0" {
					return nil
				}
				return []replica.Option{replica.WithJournal(hanging.Open())}
			}))
		load := startCallers(t, 3, func(host string) *grpc.ClientConn { return c.Dial(host) })
		for round := range 2 { // replica 0 is the primary in round 0 and a backup in round 1
			time.Sleep(100 * time.Millisecond)
			if isPrimary := c.Primary() == 0; isPrimary != (round == 0) {
				t.Fatalf("round %d: replica 0 is primary = %v, want true only in round 0", round, isPrimary)
			}
			hanging.Hang(true)
			c.AwaitInSync(2)
			before := load.calls()
			time.Sleep(time.Second)
			if n := load.calls() - before; n < 100 {
				t.Errorf("got %d calls in a second, want at least 100", n)
			}
			hanging.Hang(false)
			c.AwaitInSync(3)
		}
		if err := load.finish(); err != nil || load.losses > 0 {
			t.Errorf("got error %v and %d DataLoss errors, want none", err, load.losses)
		}
		c.AwaitExecuted()
	})
}

// With Async journals, calls continue on a hung disk until the write queue is full. They then wait
// instead of being rejected, because the primary is about to be replaced.
func TestHungAsyncDiskFailsNoCall(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		hanging := fakedisk.New(disks.Async, 0)
		t.Cleanup(hanging.Crash)
		c := newReflected(t, 3, registerCounter, understudytest.Journals(disks.Async),
			understudytest.Logger(verbose), understudytest.EachReplica(func(host string) []replica.Option {
				if host != "replica0" {
					return nil
				}
				return []replica.Option{replica.WithJournal(hanging.Open())}
			}))
		conn := c.Dial("client")
		hanging.Hang(true)
		for i := range 40 {
			if _, err := add(t.Context(), conn, strings.Repeat("x", 1<<20)); err != nil {
				t.Fatalf("call %d: %v", i, err)
			}
		}
		if c.Primary() == 0 {
			t.Error("the replica with the hung disk is still primary")
		}
		hanging.Hang(false)
		c.AwaitInSync(3)
	})
}

// After a power cut, stream handlers are restarted and continue from their previous position.
func TestStreamsSurvivePowerCut(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c := understudytest.New(t, 3, registerRoom, understudytest.Level(understudy.Stable),
			understudytest.Journals(disks.Sync), understudytest.Logger(verbose))
		stream := startChat(t, c)
		for round := range 3 {
			c.PowerCut(0, 1, 2)
			for i := range 3 {
				c.Start(i)
			}
			want := fmt.Sprintf("line %d", round)
			if err := testservice.Send(stream, want); err != nil {
				t.Fatal(err)
			}
			if line, err := testservice.Receive(stream); err != nil || !strings.Contains(line, want) {
				t.Fatalf("after power cut %d: Receive() = %q, %v", round+1, line, err)
			}
			c.AwaitInSync(3)
		}
		c.AwaitExecuted()
		linesOf := func(i int) []string { return c.State(i).(*testservice.Room).Lines() }
		for i := range 3 {
			if !slices.Equal(linesOf(i), linesOf(0)) {
				t.Errorf("replica %d has chat lines %q, replica 0 has %q", i, linesOf(i), linesOf(0))
			}
		}
	})
}

// With Async journals any disk may have writes that the others are missing. Recovery therefore
// waits for all in-sync replicas, unless an operator accepts the loss.
func TestAsyncRecoveryWaitsForAllReplicas(t *testing.T) {
	for _, how := range []string{"", "test kit", "operator"} {
		t.Run(how, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				c := understudytest.New(t, 3, registerCounter, understudytest.Level(understudy.Stable),
					understudytest.Journals(disks.Async), understudytest.Logger(verbose))
				conn := c.Dial("client")
				if _, err := add(t.Context(), conn, "x"); err != nil {
					t.Fatal(err)
				}
				time.Sleep(time.Second)
				c.PowerCut(0, 1, 2)
				c.Start(1)
				c.Start(2)
				time.Sleep(15 * time.Second)
				switch how {
				case "test kit":
					mustSucceed(t, c.ForceRecover(0))
				case "operator":
					forceRecover(t, c)
				}
				isPrimary := c.Replica(1).Status().Role == replica.RolePrimary ||
					c.Replica(2).Status().Role == replica.RolePrimary
				if isPrimary != (how != "") {
					t.Errorf("serving without replica 0 = %v, want the opposite", isPrimary)
				}
				c.Start(0)
				c.AwaitInSync(3)
				if n, err := add(t.Context(), conn, "x"); n != 2 || err != nil {
					t.Errorf("add() = %d, %v; want 2", n, err)
				}
			})
		})
	}
}

// forceRecover makes the elected replica finish its takeover without replica 0, as an operator
// would.
func forceRecover(t *testing.T, c *understudytest.Cluster) {
	t.Helper()
	for i := 1; i <= 2; i++ {
		elected := c.Replica(i).Status().Role == replica.RoleTakingOver
		conn, err := grpc.NewClient(fmt.Sprintf("passthrough:///replica%d:2", i),
			grpc.WithTransportCredentials(insecure.NewCredentials()),
			grpc.WithContextDialer(c.Network().Dialer("operator")))
		if err != nil {
			t.Fatal(err)
		}
		for _, name := range []string{"replica1", "replica0"} { // replica1 is up, so it must be rejected
			_, err := pb.NewAdminClient(conn).ForceRecover(t.Context(),
				&pb.ForceRecoverRequest{Group: "test", Replica: name})
			if (err == nil) != (elected && name == "replica0") {
				t.Errorf("replica %d (elected: %v): ForceRecover(%s) returned %v", i, elected, name, err)
			}
		}
		if err := conn.Close(); err != nil {
			t.Error(err)
		}
	}
}

// After a power cut, the elected replica readmits one peer and crashes before it serves. The others
// must still wait for it, because only its disk has the last write.
func TestRecoveryWaitsForReplicaThatCrashesDuringTakeover(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c := understudytest.New(t, 3, registerCounter, understudytest.Level(understudy.Stable),
			understudytest.Journals(disks.Async), understudytest.Logger(verbose))
		conn := c.Dial("client")
		time.Sleep(time.Second)
		if _, err := add(t.Context(), conn, "x"); err != nil {
			t.Fatal(err)
		}
		c.Crash(0) // only the process crashes, so unsynced writes survive
		c.PowerCut(1, 2)
		c.Kill(0)
		c.Start(0)
		time.Sleep(2 * time.Second)
		c.Start(2)
		time.Sleep(time.Second)
		if role := c.Replica(0).Status().Role; role != replica.RoleTakingOver {
			t.Fatalf("without replica 1, replica 0 has role %s, want taking over", role)
		}
		c.Kill(0)
		c.Start(1)
		time.Sleep(15 * time.Second)
		for _, i := range []int{1, 2} {
			if role := c.Replica(i).Status().Role; role == replica.RolePrimary {
				t.Errorf("without replica 0, replica %d has role %s, want it to wait", i, role)
			}
		}
		c.Start(0)
		c.AwaitInSync(3)
		if n, err := add(t.Context(), conn, "x"); n != 2 || err != nil {
			t.Errorf("add() = %d, %v; want 2", n, err)
		}
	})
}

// A recovering replica that waits for a peer must notice when that peer becomes primary without it.
func TestRecoveringReplicaNoticesItWasDeposed(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c := understudytest.New(t, 2, registerCounter, understudytest.Level(understudy.Stable),
			understudytest.Journals(disks.Async), understudytest.Logger(verbose))
		links := []simnet.Link{{From: "replica0", To: "replica1"}, {From: "replica1", To: "replica0"}}
		for _, l := range links {
			c.Network().Partition(l)
		}
		c.Link(1).Partition()
		c.Kill(0)
		c.Start(0)
		time.Sleep(10 * time.Second) // until replica 1's registration expires
		if role := c.Replica(0).Status().Role; role != replica.RoleTakingOver {
			t.Fatalf("without replica 1, replica 0 has role %s, want taking over", role)
		}
		c.Link(1).Heal()
		time.Sleep(5 * time.Second)
		if role := c.Replica(1).Status().Role; role != replica.RolePrimary {
			t.Fatalf("replica 1 has role %s, want primary", role)
		}
		for _, l := range links {
			c.Network().Heal(l)
		}
		c.AwaitInSync(2)
	})
}

// A replica restarts and starts joining just before the others lose power. It must notice that
// their recovery is waiting for it.
func TestRestartJustBeforePeersLosePower(t *testing.T) {
	for d := time.Duration(0); d <= 60*time.Millisecond; d = d*5/4 + 100*time.Microsecond {
		t.Run(d.String(), func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				c := understudytest.New(t, 3, registerCounter, understudytest.Level(understudy.Stable),
					understudytest.Journals(disks.Async), understudytest.Logger(verbose))
				conn := c.Dial("client")
				if _, err := add(t.Context(), conn, "x"); err != nil {
					t.Fatal(err)
				}
				time.Sleep(time.Second)
				c.Kill(2)
				c.Start(2)
				time.Sleep(d)
				c.PowerCut(0, 1)
				c.Start(0)
				c.Start(1)
				c.AwaitInSync(3)
				if n, err := add(t.Context(), conn, "x"); n != 2 || err != nil {
					t.Errorf("add() = %d, %v; want 2", n, err)
				}
			})
		})
	}
}

// A reply that waits for the primary's own disk causes no extra requests to the backups, which
// acknowledge directly to the client. Only for the disk quorum does each backup also tell the
// primary when it holds an entry, and when it has synced it.
func TestJournalsAddPeerMessagesOnlyForTheDiskQuorum(t *testing.T) {
	const calls = 100
	type setup struct {
		durability disks.Durability
		floor      int
	}
	memory := setup{disks.InMemory, 2}
	allDisks := setup{disks.Sync, 3}
	quorum := setup{disks.Sync, 2}
	sent := map[setup]int{}
	for _, s := range []setup{memory, allDisks, quorum} {
		synctest.Test(t, func(t *testing.T) {
			c := understudytest.New(t, 3, registerCounter, understudytest.Level(understudy.Stable),
				understudytest.Journals(s.durability), understudytest.ReplicaOptions(replica.WithMinInSync(s.floor)))
			conn := c.Dial("client")
			write := func() {
				if _, err := add(t.Context(), conn, "a"); err != nil {
					t.Fatal(err)
				}
			}
			write()
			time.Sleep(time.Second)
			var between atomic.Int64
			c.Network().OnWrite(func(l simnet.Link, _ int) bool {
				if strings.HasPrefix(l.From, "replica") && strings.HasPrefix(l.To, "replica") {
					between.Add(1)
				}
				return false
			})
			for range calls {
				write()
			}
			sent[s] = int(between.Load())
		})
	}
	if with, without := sent[allDisks], sent[memory]; with > without+calls/2 {
		t.Errorf("%d calls took %d messages between replicas with disks, and %d without", calls, with, without)
	}
	if extra := sent[quorum] - sent[memory]; extra > 4*calls+calls/2 {
		t.Errorf("the disk quorum added %d messages to %d calls", extra, calls)
	}
}

// One replica restarts from its journal and catches up. The other two then lose power. The survivor
// has the writes that their disks lost, so it must become primary.
func TestRecoveringReplicasYieldToCaughtUpSurvivor(t *testing.T) {
	for d := time.Duration(0); d < 50*time.Millisecond; d += 7 * time.Millisecond {
		t.Run(d.String(), func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				c := understudytest.New(t, 3, registerLedger, understudytest.Level(understudy.Stable),
					understudytest.Journals(disks.Async), understudytest.Logger(verbose))
				time.Sleep(time.Second)
				c.Kill(2)
				c.Start(2)
				c.AwaitInSync(3)
				l := startLoad(t, c, 2, time.Millisecond)
				time.Sleep(time.Second + d)
				c.Link(2).Partition() // otherwise it would campaign first
				c.PowerCut(0, 1)
				c.Start(0)
				c.Start(1)
				time.Sleep(2 * time.Second)
				c.Link(2).Heal()
				l.finish()
				c.AwaitInSync(3)
				c.AwaitExecuted()
				l.check(allExcept(3))
			})
		})
	}
}
