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

// callers call all the time, each for a name of its own, which counts its calls.
type callers struct {
	stop context.CancelFunc
	done sync.WaitGroup

	mu       sync.Mutex // guards what follows
	accepted map[string]int64
	told     map[string]error // of data loss, since a reply
	tolds    int
	wrong    []string
}

func call(t *testing.T, n int, conn func(host string) *grpc.ClientConn) *callers {
	ctx, cancel := context.WithCancel(t.Context())
	c := &callers{stop: cancel, accepted: map[string]int64{}, told: map[string]error{}}
	t.Cleanup(cancel)
	for i := range n {
		name := fmt.Sprintf("client%d", i)
		at := conn(name)
		c.done.Go(func() {
			for ctx.Err() == nil {
				k, err := add(ctx, at, name)
				c.heard(name, k, err)
				time.Sleep(time.Millisecond)
			}
		})
	}
	return c
}

func (c *callers) heard(name string, k int64, err error) {
	c.mu.Lock()
	defer c.mu.Unlock()
	switch code := status.Code(err); {
	case err == nil && k != c.accepted[name]+1 && (c.told[name] == nil || k > c.accepted[name]):
		c.wrong = append(c.wrong, fmt.Sprintf("%s is told %d after %d", name, k, c.accepted[name]))
		fallthrough
	case err == nil:
		c.accepted[name], c.told[name] = k, nil
	case code == codes.DataLoss:
		c.told[name] = err
		c.tolds++
	case code != codes.Unavailable && code != codes.Canceled: // else it wasn't executed, or the test is over
		c.wrong = append(c.wrong, fmt.Sprintf("%s is told %v", name, err))
	}
}

// ends ends them, and returns what was wrong.
func (c *callers) ends() error {
	c.stop()
	c.done.Wait()
	var errs []error
	for _, w := range c.wrong {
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

func TestAfterAPowerCutNothingIsLost(t *testing.T) {
	for _, back := range [][]int{{0, 1, 2}, {2, 1, 0}, {1}, {2}, {0, 2}} {
		t.Run(fmt.Sprint(back), func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				c := understudytest.New(t, 3, registerCounter, understudytest.Level(understudy.Stable),
					understudytest.Journals(disks.Sync), understudytest.Logger(verbose))
				load := call(t, 3, func(host string) *grpc.ClientConn { return c.Dial(host) })
				for round := range 3 {
					time.Sleep(time.Second + time.Duration(round)*137*time.Microsecond)
					c.PowerCut(0, 1, 2)
					time.Sleep(time.Duration(round) * time.Second)
					before, began := load.calls(), time.Now()
					for _, i := range back {
						c.Start(i)
					}
					c.Primary()
					for load.calls() < before+10 {
						time.Sleep(time.Millisecond)
					}
					t.Logf("calls go on after %v", time.Since(began))
					for i := range 3 {
						if !slices.Contains(back, i) {
							c.Start(i)
						}
					}
					c.AwaitInSync(3)
				}
				if err := load.ends(); err != nil || load.tolds > 0 {
					t.Errorf("%v; %d were told of a loss", err, load.tolds)
				}
				c.AwaitExecuted()
			})
		})
	}
}

// Passive replicas have on their disks the states that they took, and what came after. Whoever
// leads executes the rest.
func TestPassiveReplicasOutliveAPowerCut(t *testing.T) {
	for _, standby := range []replica.Standby{replica.Warm, replica.Cold} {
		for _, back := range [][]int{{0, 1, 2}, {2}} {
			t.Run(fmt.Sprint(standby, back), func(t *testing.T) {
				synctest.Test(t, func(t *testing.T) {
					reports := make(chan replica.Failover, 10)
					c := understudytest.New(t, 3, registerCounter, understudytest.Level(understudy.Stable),
						understudytest.Journals(disks.Sync), understudytest.Logger(verbose),
						understudytest.ReplicaOptions(replica.Passive(standby),
							replica.OnFailover(func(f replica.Failover) { reports <- f })))
					load := call(t, 1, func(host string) *grpc.ClientConn { return c.Dial(host) })
					for _, d := range []time.Duration{12 * time.Second, time.Second} {
						time.Sleep(d)
						all := load.calls()
						c.PowerCut(0, 1, 2)
						for _, i := range back {
							c.Start(i)
						}
						if f := <-reports; int64(f.Replayed) > all*2/3 {
							t.Errorf("after %d calls, %s has executed %d again", all, f.To, f.Replayed)
						}
						for i := range 3 {
							if !slices.Contains(back, i) {
								c.Start(i)
							}
						}
						c.AwaitInSync(3)
						if load.calls() < all {
							t.Errorf("there were %d calls, and are %d", all, load.calls())
						}
					}
					if err := load.ends(); err != nil || load.tolds > 0 {
						t.Errorf("%v; %d were told of a loss", err, load.tolds)
					}
				})
			})
		}
	}
}

// At Async what is lost was accepted within 50 ms before, and whoever had accepted it is told.
func TestAfterAPowerCutWhatIsLostIsTold(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c := understudytest.New(t, 3, registerCounter, understudytest.Level(understudy.Stable),
			understudytest.Journals(disks.Async), understudytest.Logger(verbose))
		load := call(t, 5, func(host string) *grpc.ClientConn { return c.Dial(host) })
		for round := range 5 {
			time.Sleep(time.Second + time.Duration(round)*13*time.Millisecond)
			before := load.has()
			time.Sleep(60 * time.Millisecond)
			c.PowerCut(0, 1, 2)
			for _, i := range []int{1, 2, 0} {
				c.Start(i)
			}
			c.AwaitInSync(3)
			c.AwaitExecuted()
			time.Sleep(time.Second)
			for name, now := range load.has() {
				if now < before[name] {
					t.Errorf("%s had %d long before the power cut, and has %d", name, before[name], now)
				}
			}
			t.Logf("%d were told by now", load.tolds)
		}
		if err := load.ends(); err != nil {
			t.Error(err)
		}
		if load.tolds == 0 {
			t.Error("nobody was told: nothing was lost")
		}
	})
}

func (c *callers) has() map[string]int64 {
	c.mu.Lock()
	defer c.mu.Unlock()
	return maps.Clone(c.accepted)
}

// killTogether kills all replicas at one moment. Their systems live on, and have all that was
// written.
func killTogether(c *understudytest.Cluster) {
	for i := range 3 {
		c.Crash(i)
	}
	for i := range 3 {
		c.Kill(i)
	}
}

func TestAllProcessesMayDieWhileClientsLive(t *testing.T) {
	for _, level := range []understudy.Level{understudy.Reflected, understudy.Stable} {
		t.Run(level.String(), func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				c := understudytest.New(t, 3, registerCounter, understudytest.Level(level),
					understudytest.Journals(disks.Async), understudytest.Logger(verbose))
				load := call(t, 3, func(host string) *grpc.ClientConn { return c.Dial(host) })
				for round := range 3 {
					time.Sleep(time.Second + time.Duration(round)*137*time.Microsecond)
					killTogether(c)
					for i := range 3 {
						c.Start(i)
					}
					c.AwaitInSync(3)
				}
				if err := load.ends(); err != nil || load.tolds > 0 {
					t.Errorf("%v; %d were told of a loss", err, load.tolds)
				}
				c.AwaitExecuted()
			})
		})
	}
}

// Whose name is in-sync, and who has another disk, waits for one that has the state (D4). So does
// who was evicted before the power cut.
func TestWhoseDiskIsLostWaitsForTheOthers(t *testing.T) {
	for _, what := range []string{"lost", "evicted"} {
		t.Run(what, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				c := understudytest.New(t, 3, registerCounter, understudytest.Level(understudy.Stable),
					understudytest.Journals(disks.Sync), understudytest.Logger(verbose))
				load := call(t, 3, func(host string) *grpc.ClientConn { return c.Dial(host) })
				if what == "evicted" {
					c.Kill(2)
					c.AwaitInSync(2)
				}
				time.Sleep(time.Second)
				if c.PowerCut(0, 1); what == "lost" {
					c.PowerCut(2)
					c.LoseDisk(2)
				}
				c.Start(2)
				time.Sleep(5 * time.Second)
				if role := c.Replica(2).Status().Role; role != replica.Joining {
					t.Errorf("without the state it is %s", role)
				}
				c.Start(1)
				c.Start(0)
				c.AwaitInSync(3)
				if err := load.ends(); err != nil || load.tolds > 0 {
					t.Errorf("%v; %d were told of a loss", err, load.tolds)
				}
				c.AwaitExecuted()
			})
		})
	}
}

func TestABrokenDiskEndsItsReplicaOnly(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		broken := fakedisk.New(disks.Sync, 0)
		t.Cleanup(broken.Leave)
		c := understudytest.New(t, 3, registerCounter, understudytest.Journals(disks.Sync),
			understudytest.Logger(verbose), understudytest.EachReplica(func(host string) []replica.Option {
				if host != "replica0" {
					return nil
				}
				return []replica.Option{replica.Journal(broken.Open())}
			}))
		load := call(t, 3, func(host string) *grpc.ClientConn { return c.Dial(host) })
		time.Sleep(100 * time.Millisecond)
		broken.Break()
		c.AwaitInSync(2)
		before := load.calls()
		time.Sleep(time.Second)
		if err := load.ends(); err != nil || load.tolds > 0 || load.calls() < before+100 {
			t.Errorf("%v; %d were told of a loss, and %d calls were made since", err, load.tolds, load.calls()-before)
		}
		if err := c.Ended(0); err == nil || !strings.Contains(err.Error(), "the disk is broken") {
			t.Errorf("Serve returned %v", err)
		}
	})
}

// A primary whose disk stays full hands over before its journal fails, to one that may have room;
// and where nobody has, they don't go on handing over.
func TestAPrimaryWithAFullDiskHandsOver(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		kept := map[string]*fakedisk.Disk{}
		for i := range 3 {
			d := fakedisk.New(disks.Sync, 0)
			t.Cleanup(d.Leave)
			kept[fmt.Sprintf("replica%d", i)] = d
		}
		c := understudytest.New(t, 3, registerCounter, understudytest.Journals(disks.Sync),
			understudytest.Logger(verbose), understudytest.EachReplica(func(host string) []replica.Option {
				return []replica.Option{replica.Journal(kept[host].Open())}
			}))
		load := call(t, 3, func(host string) *grpc.ClientConn { return c.Dial(host) })
		time.Sleep(time.Second)
		kept["replica0"].Fill(true)
		time.Sleep(3 * time.Second)
		if now := c.Replica(0).Status(); now.Role != replica.Following || c.Primary() == 0 {
			t.Errorf("the one whose disk is full is %s", now.Role)
		}
		kept["replica1"].Fill(true)
		kept["replica2"].Fill(true)
		time.Sleep(5 * time.Second)
		before := c.View().Epoch
		time.Sleep(3 * time.Second)
		if after := c.View().Epoch; after != before {
			t.Errorf("the epoch was %d, and is %d", before, after)
		}
		if err := load.ends(); err != nil || load.tolds > 0 {
			t.Errorf("%v; %d were told of a loss", err, load.tolds)
		}
	})
}

// What one version has ordered, another one executes only if it does the same.
func TestAnotherVersionIsNoHeir(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		options := []replica.Option{replica.Version("1")}
		c := understudytest.New(t, 2, registerCounter, understudytest.Journals(disks.Sync),
			understudytest.Logger(verbose),
			understudytest.EachReplica(func(string) []replica.Option { return options }))
		conn := c.Dial("client")
		if _, err := add(t.Context(), conn, "x"); err != nil {
			t.Fatal(err)
		}
		time.Sleep(time.Second)
		c.PowerCut(0, 1)
		options = []replica.Option{replica.Version("2")}
		c.Start(0)
		if err := c.Ended(0); err == nil || !strings.Contains(err.Error(), `replica.CompatibleWith("1")`) {
			t.Errorf("Serve returned %v", err)
		}
		options = append(options, replica.CompatibleWith("1"))
		c.Start(0)
		c.Start(1)
		c.AwaitInSync(2)
		if n, err := add(t.Context(), conn, "x"); n != 2 || err != nil {
			t.Errorf("then it is told %d, %v", n, err)
		}
	})
}

func TestAnothersJournalIsRefused(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		journals := map[string]*fakedisk.Disk{}
		t.Cleanup(func() {
			for _, d := range journals {
				d.Leave()
			}
		})
		c := understudytest.New(t, 2, registerCounter, understudytest.Journals(disks.Sync),
			understudytest.Logger(verbose), understudytest.EachReplica(func(host string) []replica.Option {
				if host == "replica2" {
					host = "replica1"
				}
				if journals[host] == nil {
					journals[host] = fakedisk.New(disks.Sync, 0)
				}
				return []replica.Option{replica.Journal(journals[host].Open())}
			}))
		c.Kill(1)
		other := c.Grow()
		c.Start(other)
		err := c.Ended(other)
		if owner := new(disks.OwnerError); !errors.As(err, &owner) || owner.Has.Replica != "replica1" {
			t.Errorf("Serve returned %v", err)
		}
		journals["replica1"].Leave()
		journals["replica1"] = fakedisk.New(disks.Async, 0)
		c.Start(1)
		if mismatch := new(replica.MismatchError); !errors.As(c.Ended(1), &mismatch) || mismatch.Field != "durability" {
			t.Errorf("Serve returned %v of an Async journal", mismatch)
		}
	})
}

// A client that was there for some milliseconds is told, too: its session isn't known any more.
func TestWhoCameJustBeforeAPowerCutIsTold(t *testing.T) {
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
			t.Errorf("it is told %d, %v", n, err)
		}
		for status.Code(err) == codes.DataLoss { // so does the next call
			n, err = add(t.Context(), conn, "x")
		}
		if n != 1 || err != nil {
			t.Errorf("then it is told %d, %v", n, err)
		}
	})
}

// lines is what was logged.
type lines struct {
	mu   sync.Mutex
	text strings.Builder
}

func (l *lines) Write(b []byte) (int, error) {
	l.mu.Lock()
	defer l.mu.Unlock()
	return l.text.Write(b)
}

func (l *lines) has(line string) bool {
	l.mu.Lock()
	defer l.mu.Unlock()
	return strings.Contains(l.text.String(), line)
}

// Who was away for a while needs no snapshot: its journal has the state, and another one the rest.
func TestWhoIsStartedAgainCatchesUpByTheLog(t *testing.T) {
	for _, durability := range []disks.Durability{disks.Async, disks.Sync} {
		t.Run(durability.String(), func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				var logged lines
				log := slog.New(slog.NewTextHandler(&logged, nil))
				c := understudytest.New(t, 3, registerCounter, understudytest.Level(understudy.Stable),
					understudytest.Journals(durability), understudytest.Logger(log))
				load := call(t, 1, func(host string) *grpc.ClientConn { return c.Dial(host) })
				for round := range 2 {
					time.Sleep(100 * time.Millisecond)
					away := (c.Primary() + round) % 3
					c.Kill(away)
					c.AwaitInSync(2)
					time.Sleep(100 * time.Millisecond)
					c.Start(away)
					c.AwaitInSync(3)
					if !logged.has("catches up with what its journal has") || logged.has("takes a snapshot") {
						t.Error("it took a snapshot")
					}
				}
				if err := load.ends(); err != nil || load.tolds > 0 {
					t.Errorf("%v; %d were told of a loss", err, load.tolds)
				}
				c.AwaitExecuted()
				for i := range 3 {
					if got, want := fmt.Sprint(c.State(i)), fmt.Sprint(c.State(0)); got != want {
						t.Errorf("replica %d has %s, and replica 0 %s", i, got, want)
					}
				}
			})
		})
	}
}

// A journal may have more behind its cut than a replica that joins may hold before it has executed
// that: then it takes a snapshot, or it would be sent away again and again.
func TestWhoseJournalIsLongTakesASnapshot(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		log := &logged{}
		c := understudytest.New(t, 3, registerHooked(func(h *hooked) {
			h.handle = func(ctx context.Context, name string) (int64, error) {
				time.Sleep(50 * time.Millisecond)
				return h.ledger.add(ctx, name)
			}
		}), log.to(), understudytest.Journals(disks.Sync), understudytest.ReplicaOptions(replica.Memory(32<<20)))
		conn := c.Dial("client")
		for range 31 { // a primary makes a cut after half of its memory
			if _, err := add(t.Context(), conn, strings.Repeat("x", 512<<10)); err != nil {
				t.Fatal(err)
			}
		}
		away := c.Primary()
		c.Kill(away)
		c.AwaitInSync(2)
		c.Start(away)
		c.AwaitInSync(3)
		if cut := log.lines("cut a joiner's stream"); len(cut) > 0 {
			t.Errorf("it was sent away: %s", cut)
		}
		log.wants(t, "takes a snapshot", "its cut")
	})
}

// A disk that says nothing holds up its group for some seconds, and then its replica only (R6).
func TestADiskThatHangsHoldsUpNobodyForLong(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		hanging := fakedisk.New(disks.Sync, 0)
		t.Cleanup(hanging.Leave)
		c := understudytest.New(t, 3, registerCounter, understudytest.Level(understudy.Stable),
			understudytest.Journals(disks.Sync), understudytest.Logger(verbose),
			understudytest.EachReplica(func(host string) []replica.Option {
				if host != "replica0" {
					return nil
				}
				return []replica.Option{replica.Journal(hanging.Open())}
			}))
		load := call(t, 3, func(host string) *grpc.ClientConn { return c.Dial(host) })
		for round := range 2 { // as the primary, and as a backup
			time.Sleep(100 * time.Millisecond)
			if leads := c.Primary() == 0; leads != (round == 0) {
				t.Fatalf("round %d: replica 0 leads: %v", round, leads)
			}
			hanging.Hang(true)
			c.AwaitInSync(2)
			before := load.calls()
			time.Sleep(time.Second)
			if n := load.calls() - before; n < 100 {
				t.Errorf("%d calls were made in a second", n)
			}
			hanging.Hang(false)
			c.AwaitInSync(3)
		}
		if err := load.ends(); err != nil || load.tolds > 0 {
			t.Errorf("%v; %d were told of a loss", err, load.tolds)
		}
		c.AwaitExecuted()
	})
}

// At Async calls go on while the disk takes nothing, until too much waits for it. Then they wait,
// and none is refused: the primary is about to be given up for its disk.
func TestADiskThatHangsRefusesNobody(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		hanging := fakedisk.New(disks.Async, 0)
		t.Cleanup(hanging.Leave)
		c := understudytest.New(t, 3, registerCounter, understudytest.Journals(disks.Async),
			understudytest.Logger(verbose), understudytest.EachReplica(func(host string) []replica.Option {
				if host != "replica0" {
					return nil
				}
				return []replica.Option{replica.Journal(hanging.Open())}
			}))
		conn := c.Dial("client")
		hanging.Hang(true)
		for i := range 40 {
			if _, err := add(t.Context(), conn, strings.Repeat("x", 1<<20)); err != nil {
				t.Fatalf("call %d: %v", i, err)
			}
		}
		if c.Primary() == 0 {
			t.Error("the one whose disk hangs leads still")
		}
		hanging.Hang(false)
		c.AwaitInSync(3)
	})
}

// A power cut in the middle of a chat: handlers begin again, and go on where they were.
func TestStreamingCallsOutliveAPowerCut(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c := understudytest.New(t, 3, registerRoom, understudytest.Level(understudy.Stable),
			understudytest.Journals(disks.Sync), understudytest.Logger(verbose))
		stream := talksAlone(t, c)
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
				t.Fatalf("after power cut %d it hears %q, %v", round+1, line, err)
			}
			c.AwaitInSync(3)
		}
		c.AwaitExecuted()
		said := func(i int) []string { return c.State(i).(*testservice.Room).Lines() }
		for i := range 3 {
			if !slices.Equal(said(i), said(0)) {
				t.Errorf("in replica %d was said %q, and in replica 0 %q", i, said(i), said(0))
			}
		}
	})
}

// Where a disk may have more than the others, all must come back, or an operator accepts the loss
// (D6).
func TestAtAsyncAllMustComeBack(t *testing.T) {
	for _, how := range []string{"", "option", "operator"} {
		t.Run(how, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				var options []replica.Option
				c := understudytest.New(t, 3, registerCounter, understudytest.Level(understudy.Stable),
					understudytest.Journals(disks.Async), understudytest.Logger(verbose),
					understudytest.EachReplica(func(string) []replica.Option { return options }))
				conn := c.Dial("client")
				if _, err := add(t.Context(), conn, "x"); err != nil {
					t.Fatal(err)
				}
				time.Sleep(time.Second)
				c.PowerCut(0, 1, 2)
				if how == "option" {
					options = append(options, replica.AcceptDataLoss())
				}
				c.Start(1)
				c.Start(2)
				time.Sleep(15 * time.Second)
				if how == "operator" {
					givesUp(t, c)
				}
				leads := c.Replica(1).Status().Role == replica.Leading || c.Replica(2).Status().Role == replica.Leading
				if leads != (how != "") {
					t.Errorf("without replica 0 they go on: %v", leads)
				}
				c.Start(0)
				c.AwaitInSync(3)
				if n, err := add(t.Context(), conn, "x"); n != 2 || err != nil {
					t.Errorf("then it is told %d, %v", n, err)
				}
			})
		})
	}
}

// givesUp gives up what replica 0 has on its disk.
func givesUp(t *testing.T, c *understudytest.Cluster) {
	t.Helper()
	for i := 1; i <= 2; i++ {
		elected := c.Replica(i).Status().Role == replica.TakingOver
		conn, err := grpc.NewClient(fmt.Sprintf("passthrough:///replica%d:2", i),
			grpc.WithTransportCredentials(insecure.NewCredentials()),
			grpc.WithContextDialer(c.Network().Dialer("operator")))
		if err != nil {
			t.Fatal(err)
		}
		for _, name := range []string{"replica1", "replica0"} { // the first one has come back
			_, err := pb.NewOperatorClient(conn).GiveUp(t.Context(), &pb.GiveUpRequest{Group: "test", Replica: name})
			if (err == nil) != (elected && name == "replica0") {
				t.Errorf("replica %d (elected: %v) is to go on without %s: %v", i, elected, name, err)
			}
		}
		if err := conn.Close(); err != nil {
			t.Error(err)
		}
	}
}

// Who was elected after a power cut has got another one back, and dies before it leads. What only
// its disk has is waited for still (D6).
func TestWhoDiesWhileOthersComeBackIsWaitedFor(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c := understudytest.New(t, 3, registerCounter, understudytest.Level(understudy.Stable),
			understudytest.Journals(disks.Async), understudytest.Logger(verbose))
		conn := c.Dial("client")
		time.Sleep(time.Second)
		if _, err := add(t.Context(), conn, "x"); err != nil {
			t.Fatal(err)
		}
		c.Crash(0) // its system lives on, and has all that was written
		c.PowerCut(1, 2)
		c.Kill(0)
		c.Start(0)
		time.Sleep(2 * time.Second)
		c.Start(2)
		time.Sleep(time.Second)
		if role := c.Replica(0).Status().Role; role != replica.TakingOver {
			t.Fatalf("without replica 1 it is %s", role)
		}
		c.Kill(0)
		c.Start(1)
		time.Sleep(15 * time.Second)
		for _, i := range []int{1, 2} {
			if role := c.Replica(i).Status().Role; role == replica.Leading {
				t.Errorf("without replica 0, replica %d is %s", i, role)
			}
		}
		c.Start(0)
		c.AwaitInSync(3)
		if n, err := add(t.Context(), conn, "x"); n != 2 || err != nil {
			t.Errorf("then it is told %d, %v", n, err)
		}
	})
}

// Who waits for another one's disk must see that this one leads without it.
func TestWhoWaitsForADiskIsDeposed(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c := understudytest.New(t, 2, registerCounter, understudytest.Level(understudy.Stable),
			understudytest.Journals(disks.Async), understudytest.Logger(verbose))
		links := []simnet.Link{{From: "replica0", To: "replica1"}, {From: "replica1", To: "replica0"}}
		for _, l := range links {
			c.Network().Cut(l)
		}
		c.Link(1).Cut()
		c.Kill(0)
		c.Start(0)
		time.Sleep(10 * time.Second) // until replica 1 counts as dead
		if role := c.Replica(0).Status().Role; role != replica.TakingOver {
			t.Fatalf("without replica 1, replica 0 is %s", role)
		}
		c.Link(1).Mend()
		time.Sleep(5 * time.Second)
		if role := c.Replica(1).Status().Role; role != replica.Leading {
			t.Fatalf("replica 1 has the state, and is %s", role)
		}
		for _, l := range links {
			c.Network().Mend(l)
		}
		c.AwaitInSync(2)
	})
}

// Who comes back just before the others die has taken their primary for alive. It is waited for,
// and must see that.
func TestWhoComesBackWhileTheOthersDie(t *testing.T) {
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
					t.Errorf("then it is told %d, %v", n, err)
				}
			})
		})
	}
}

// A reply that waits for the primary's own disk asks the backups for nothing: they have
// acknowledged to its caller (R1b).
func TestADiskNeedsNoMoreMessages(t *testing.T) {
	const calls = 100
	sent := map[disks.Durability]int{}
	for _, durability := range []disks.Durability{disks.InMemory, disks.Sync} {
		synctest.Test(t, func(t *testing.T) {
			c := understudytest.New(t, 3, registerCounter, understudytest.Level(understudy.Stable),
				understudytest.Journals(durability))
			conn := c.Dial("client")
			makes := func() {
				if _, err := add(t.Context(), conn, "a"); err != nil {
					t.Fatal(err)
				}
			}
			makes()
			time.Sleep(time.Second)
			var between atomic.Int64
			c.Network().OnWrite(func(l simnet.Link, _ int) bool {
				if strings.HasPrefix(l.From, "replica") && strings.HasPrefix(l.To, "replica") {
					between.Add(1)
				}
				return false
			})
			for range calls {
				makes()
			}
			sent[durability] = int(between.Load())
		})
	}
	if with, without := sent[disks.Sync], sent[disks.InMemory]; with > without+calls/2 {
		t.Errorf("%d calls took %d messages between replicas with disks, and %d without", calls, with, without)
	}
}

// Of three replicas one lives on, which was restarted before: so it came back as its own heir, and
// has caught up since. It has what the others' disks have lost, and leads (D6).
func TestWhoHasCaughtUpLeadsThoseWhoLack(t *testing.T) {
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
				c.Link(2).Cut() // else it would be the first that stands
				c.PowerCut(0, 1)
				c.Start(0)
				c.Start(1)
				time.Sleep(2 * time.Second)
				c.Link(2).Mend()
				l.finish()
				c.AwaitInSync(3)
				c.AwaitExecuted()
				l.check(others(3))
			})
		})
	}
}
