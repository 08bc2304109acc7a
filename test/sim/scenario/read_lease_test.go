package scenario

import (
	"context"
	"errors"
	"fmt"
	"io"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/protobuf/types/known/wrapperspb"

	"github.com/understudy-rpc/understudy/election"
	"github.com/understudy-rpc/understudy/internal/testutil/fakeload"
	"github.com/understudy-rpc/understudy/internal/testutil/testservice"
	"github.com/understudy-rpc/understudy/replica"
	"github.com/understudy-rpc/understudy/understudytest"
	"github.com/understudy-rpc/understudy/understudytest/simnet"
)

// sumsDesc adds read-only streams to the counter. Each sends the sum as often as a request asks
// for.
var sumsDesc = testservice.Describe("test.Sums",
	testservice.Streaming[*counter, *wrapperspb.Int64Value, *wrapperspb.Int64Value](
		"List", false, true, (*counter).sendSums).ReadOnly(),
	testservice.Streaming[*counter, *wrapperspb.Int64Value, *wrapperspb.Int64Value](
		"Ask", true, true, (*counter).sendSums).ReadOnly())

func (c *counter) sendSums(stream grpc.ServerStream) error {
	for {
		count := new(wrapperspb.Int64Value)
		if err := stream.RecvMsg(count); errors.Is(err, io.EOF) {
			return nil
		} else if err != nil {
			return err
		}

		for range count.GetValue() {
			if err := stream.SendMsg(wrapperspb.Int64(c.get(stream.Context()))); err != nil {
				return err
			}
		}
	}
}

func registerSums(s grpc.ServiceRegistrar) replica.Snapshotter {
	c := registerCounter(s)
	s.RegisterService(&sumsDesc, c)
	return c
}

// askSums requests count sums on a stream, and returns the last.
func askSums(stream grpc.ClientStream, count int64) (int64, error) {
	if err := stream.SendMsg(wrapperspb.Int64(count)); err != nil {
		return 0, err
	}

	sum := new(wrapperspb.Int64Value)
	for range count {
		if err := stream.RecvMsg(sum); err != nil {
			return 0, err
		}
	}
	return sum.GetValue(), nil
}

func listSums(ctx context.Context, conn *grpc.ClientConn, count int64) (int64, error) {
	ctx, cancel := context.WithCancel(ctx)
	defer cancel()
	stream, err := conn.NewStream(ctx, &sumsDesc.Streams[0], "/test.Sums/List")
	if err != nil {
		return 0, err
	}
	return askSums(stream, count)
}

// A readPath is one way in which a library client reads the sum.
type readPath struct {
	name string
	load fakeload.Func
	open func(ctx context.Context, conn *grpc.ClientConn) (read func() (int64, error))
}

func openUnary(ctx context.Context, conn *grpc.ClientConn) func() (int64, error) {
	return func() (int64, error) { return get(ctx, conn) }
}

var readPaths = []readPath{
	{"rpc", fakeload.Quiet, openUnary},
	{"multiplexed", fakeload.Busy, openUnary},
	{"new stream", fakeload.Quiet, func(ctx context.Context, conn *grpc.ClientConn) func() (int64, error) {
		return func() (int64, error) { return listSums(ctx, conn, 1) }
	}},
	{"open stream", fakeload.Quiet, func(ctx context.Context, conn *grpc.ClientConn) func() (int64, error) {
		stream, err := conn.NewStream(ctx, &sumsDesc.Streams[1], "/test.Sums/Ask")
		return func() (int64, error) {
			if err != nil {
				return 0, err
			}
			return askSums(stream, 1)
		}
	}},
}

func forEachReadPath(t *testing.T, test func(*testing.T, readPath)) {
	for _, path := range readPaths {
		t.Run(path.name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) { test(t, path) })
		})
	}
}

// newSumsGroup returns a group of three, and a client whose session is attached at both backups.
func newSumsGroup(
	t *testing.T, path readPath, opts ...understudytest.Option,
) (*understudytest.Cluster, *grpc.ClientConn) {
	opts = append(opts, understudytest.Load(path.load), understudytest.Logger(verbose))
	c := understudytest.New(t, 3, registerSums, opts...)
	reader := c.Dial("reader")
	_, err := add(t.Context(), reader, "x")
	mustSucceed(t, err)
	time.Sleep(2 * time.Second)
	return c, reader
}

// The primary loses its backups and the store, but keeps a client. The successor cannot reach that
// client, which must still not miss a write that the successor has acknowledged.
func TestDeposedPrimaryServesNoStaleRead(t *testing.T) {
	slowClock := understudytest.Clocks(func(host string) func() time.Duration {
		began := time.Now()
		if host == "replica0" || host == "reader" {
			return func() time.Duration { return time.Hour + time.Since(began)/100*92 }
		}
		return func() time.Duration { return time.Hour + time.Since(began) }
	})

	for name, tc := range map[string]struct {
		options  []understudytest.Option
		distance time.Duration // of replica 2
	}{
		"default":        {},
		"slow clock":     {options: []understudytest.Option{slowClock}},
		"distant backup": {distance: 30 * time.Millisecond},
		"quorum commit":  {options: []understudytest.Option{withQuorumCommit}},
	} {
		t.Run(name, func(t *testing.T) {
			forEachReadPath(t, func(t *testing.T, path readPath) {
				c, reader := newSumsGroup(t, path, tc.options...)
				moveAway(c, 2, tc.distance)
				readAtDeposedPrimary(t, c, reader, path)
			})
		})
	}
}

// A connection that a handler has used asks to stay detached on its later streams. If only the
// primary has such a stream, the session is still attached at the backups, and needs the read
// lease.
func TestDeposedPrimaryServesNoStaleReadOnASharedConnection(t *testing.T) {
	forEachReadPath(t, func(t *testing.T, path readPath) {
		c, reader := newSumsGroup(t, path)
		caller := understudytest.New(t, 1, func(s grpc.ServiceRegistrar) replica.Snapshotter {
			service := &callingCounter{callee: reader}
			s.RegisterService(&counterDesc, service)
			return service
		}, understudytest.Name("caller"), understudytest.Beside(c))
		_, err := add(t.Context(), caller.Dial("user"), "x")
		mustSucceed(t, err)

		c.SetMinInSync(1) // or the primary would refuse these reads once it has lost its backups
		c.Network().Reset("reader", "replica0")
		readAtDeposedPrimary(t, c, reader, path)
	})
}

func readAtDeposedPrimary(t *testing.T, c *understudytest.Cluster, reader *grpc.ClientConn, path readPath) {
	writer := c.Dial("writer")
	time.Sleep(2 * time.Second)
	_, err := add(t.Context(), writer, "x") // its stamp begins a new read lease
	mustSucceed(t, err)
	time.Sleep(70 * time.Millisecond)

	// Each reader stops at its first read that waits, so start a new one every few milliseconds.
	// The readers open their streams before the partition begins.
	var acknowledged, served atomic.Int64
	var readers sync.WaitGroup
	ctx, cancel := context.WithTimeout(t.Context(), 1500*time.Millisecond)
	defer cancel()
	for i := range 120 {
		read := path.open(ctx, reader)
		readers.Go(func() {
			time.Sleep(10*time.Millisecond + time.Duration(i)*7*time.Millisecond)
			want := acknowledged.Load()
			got, err := read()
			if err != nil {
				return
			}

			served.Add(1)
			if got < want {
				t.Errorf("read %d returned %d after write %d was acknowledged", i, got, want)
			}
		})
	}
	time.Sleep(5 * time.Millisecond)

	c.Link(0).Partition()
	defer c.Link(0).Heal()
	for _, backup := range []string{"replica1", "replica2"} {
		c.Network().Partition(simnet.Link{From: backup, To: "reader"})
		c.Network().Partition(simnet.Link{From: "reader", To: backup})
		c.Network().Refuse(simnet.Link{From: backup, To: "replica0"})
		c.Network().Refuse(simnet.Link{From: "replica0", To: backup})
	}
	c.Network().Refuse(simnet.Link{From: "writer", To: "replica0"})

	began := time.Now()
	n, err := add(t.Context(), writer, "x")
	mustSucceed(t, err)
	acknowledged.Store(n)
	took := time.Since(began)
	readers.Wait()

	// After that time the primary lease has almost ended, and the reads would prove little.
	if took > 800*time.Millisecond {
		t.Errorf("the write waited %v for the reader", took)
	}
	if served.Load() == 0 {
		t.Error("the deposed primary has served no read")
	}
}

// slowestRead makes a read every 10 ms for the given time, and returns the longest duration.
func slowestRead(t *testing.T, read func() (int64, error), period time.Duration) (slowest time.Duration) {
	t.Helper()
	for end := time.Now().Add(period); time.Now().Before(end); time.Sleep(10 * time.Millisecond) {
		began := time.Now()
		if n, err := read(); n != 1 || err != nil {
			t.Fatalf("read() = %d, %v; want 1", n, err)
		}
		slowest = max(slowest, time.Since(began))
	}
	return slowest
}

// countingStore records when a replica begins to read the primary from the store.
type countingStore struct {
	election.Election
	reads *storeReads
}

type storeReads struct {
	mu sync.Mutex
	at []time.Time
}

func (s countingStore) Primary(ctx context.Context) (election.Member, uint64, error) {
	s.reads.mu.Lock()
	s.reads.at = append(s.reads.at, time.Now())
	s.reads.mu.Unlock()
	return s.Election.Primary(ctx)
}

// option makes r record the reads of replica 0.
func (r *storeReads) option() understudytest.Option {
	return understudytest.WrapElection(func(host string, e election.Election) election.Election {
		if host != "replica0" {
			return e
		}
		return countingStore{e, r}
	})
}

func (r *storeReads) countSince(t time.Time) int {
	r.mu.Lock()
	defer r.mu.Unlock()
	return len(slices.DeleteFunc(slices.Clone(r.at), t.After))
}

func TestReadLeaseAddsNoMessage(t *testing.T) {
	forEachReadPath(t, func(t *testing.T, path readPath) {
		var reads storeReads
		c, reader := newSumsGroup(t, path, reads.option())
		moveAway(c, 2, 30*time.Millisecond)
		time.Sleep(5 * time.Second)
		read := path.open(t.Context(), reader)

		const period = 4 * time.Second
		toBackup := simnet.Link{From: "replica0", To: "replica1"}
		before := c.Network().Writes()[toBackup]
		time.Sleep(period)
		idle := c.Network().Writes()[toBackup] - before

		began := time.Now()
		if slowest := slowestRead(t, read, period); slowest > undelayed {
			t.Errorf("a read took %v", slowest)
		}
		if reading := c.Network().Writes()[toBackup] - before - idle; reading > idle+idle/10 {
			t.Errorf("the primary sent a backup %d messages, and %d without reads", reading, idle)
		}
		if n := reads.countSince(began); n > 3 {
			t.Errorf("the primary read the store %d times", n)
		}
	})
}

// sharedStoreRead is long enough for a read to wait for the next shared request to the store.
const sharedStoreRead = 25*time.Millisecond + undelayed

func TestReadsStayFastWithoutTheBackups(t *testing.T) {
	hang := func(c *understudytest.Cluster) { c.Network().Partition(simnet.Link{From: "replica1", To: "replica0"}) }
	kill := func(c *understudytest.Cluster) {
		c.Crash(1)
		c.Crash(2)
		c.Reap(1)
		c.Reap(2)
	}

	for name, fault := range map[string]func(*understudytest.Cluster){"hung backup": hang, "below the floor": kill} {
		t.Run(name, func(t *testing.T) {
			forEachReadPath(t, func(t *testing.T, path readPath) {
				c, reader := newSumsGroup(t, path)
				read := path.open(t.Context(), reader)
				fault(c)
				if slowest := slowestRead(t, read, 3*time.Second); slowest > sharedStoreRead {
					t.Errorf("a read took %v", slowest)
				}
			})
		})
	}
}

// Only a request of the client needs a new proof that there is no successor, and not each message.
func TestLongReadStreamStaysFastBelowTheFloor(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c, reader := newSumsGroup(t, readPaths[0])
		c.Crash(1)
		c.Crash(2)
		c.Reap(1)
		c.Reap(2)
		time.Sleep(time.Second)

		began := time.Now()
		_, err := listSums(t.Context(), reader, 200)
		mustSucceed(t, err)
		if took := time.Since(began); took > sharedStoreRead {
			t.Errorf("the stream took %v", took)
		}
	})
}

func TestReadsShareTheRequestsToTheStore(t *testing.T) {
	for _, failureTimeout := range []time.Duration{100 * time.Millisecond, 500 * time.Millisecond, 2 * time.Second} {
		t.Run(fmt.Sprint(failureTimeout), func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				var reads storeReads
				c, reader := newSumsGroup(t, readPaths[0], reads.option(),
					understudytest.ReplicaOptions(replica.WithFailureTimeout(failureTimeout)))
				c.Crash(1)
				c.Crash(2)
				c.Reap(1)
				c.Reap(2)
				time.Sleep(2 * failureTimeout)

				period := 2 * failureTimeout
				began := time.Now()
				time.Sleep(period)
				polls := reads.countSince(began) + 1

				began = time.Now()
				var readers sync.WaitGroup
				for i := range 200 {
					readers.Go(func() {
						time.Sleep(time.Duration(i) * period / 200)
						if _, err := get(t.Context(), reader); err != nil {
							t.Error(err)
						}
					})
				}
				time.Sleep(period)
				shared := reads.countSince(began) - polls
				readers.Wait()

				if limit := int(20 * period / failureTimeout); shared > limit || shared < limit/2 {
					t.Errorf("the reads caused %d requests, want at most and about %d", shared, limit)
				}
			})
		})
	}
}

func TestReadsNeedTheStoreOrTheBackups(t *testing.T) {
	forEachReadPath(t, func(t *testing.T, path readPath) {
		c, reader := newSumsGroup(t, path)
		read := path.open(t.Context(), reader)
		c.Store().SetDown(true)
		if slowest := slowestRead(t, read, 2*time.Second); slowest > undelayed {
			t.Errorf("a read took %v without the store", slowest)
		}

		c.Network().Pause("replica1")
		time.Sleep(300 * time.Millisecond)
		time.AfterFunc(100*time.Millisecond, func() { c.Network().Resume("replica1") })
		took := slowestRead(t, read, time.Millisecond)
		if took < 100*time.Millisecond || took > 100*time.Millisecond+undelayed {
			t.Errorf("a read took %v, want it to end when the backup resumes", took)
		}
		c.Store().SetDown(false)
	})
}

func TestQuorumCommitReadsSkipASilentBackup(t *testing.T) {
	forEachReadPath(t, func(t *testing.T, path readPath) {
		c, reader := newSumsGroup(t, path, withQuorumCommit)
		read := path.open(t.Context(), reader)
		c.Store().SetDown(true)
		defer c.Store().SetDown(false)
		c.Network().Pause("replica1")
		defer c.Network().Resume("replica1")

		if slowest := slowestRead(t, read, 450*time.Millisecond); slowest > undelayed {
			t.Errorf("a read took %v", slowest)
		}
	})
}

func TestHistoryReportsAWaitForClients(t *testing.T) {
	for _, isFrozen := range []bool{false, true} {
		synctest.Test(t, func(t *testing.T) {
			c, _ := newSumsGroup(t, readPaths[0])
			writer := c.Dial("writer")
			_, err := add(t.Context(), writer, "x")
			mustSucceed(t, err)
			if isFrozen {
				c.Network().Pause("reader")
				defer c.Network().Resume("reader")
			}

			c.Kill(0)
			_, err = add(t.Context(), writer, "x")
			mustSucceed(t, err)

			events := c.Replica(c.Primary()).Status().Events
			i := slices.IndexFunc(events, func(e replica.Event) bool { return e.Kind == replica.EventFailover })
			if reason := events[i].Reason; strings.Contains(reason, "for 1 silent client") != isFrozen {
				t.Errorf("the reason is %q; a client was frozen: %v", reason, isFrozen)
			}
		})
	}
}
