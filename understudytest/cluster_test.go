package understudytest_test

import (
	"context"
	"encoding/json"
	"fmt"
	"io"
	"maps"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"github.com/grpc-ecosystem/go-grpc-middleware/v2/testing/testpb"
	"google.golang.org/grpc"
	"google.golang.org/protobuf/types/known/wrapperspb"

	"github.com/understudy-rpc/understudy"
	"github.com/understudy-rpc/understudy/internal/testutil/testservice"
	"github.com/understudy-rpc/understudy/journal"
	"github.com/understudy-rpc/understudy/replica"
	"github.com/understudy-rpc/understudy/understudytest"
)

// counter is a replicated service that counts calls per name.
type counter map[string]int64

func (c counter) add(_ context.Context, name *wrapperspb.StringValue) (*wrapperspb.Int64Value, error) {
	c[name.GetValue()]++
	return wrapperspb.Int64(c[name.GetValue()]), nil
}

func (c counter) Snapshot() (func(io.Writer) error, error) {
	snapshot := maps.Clone(c)
	return func(w io.Writer) error { return json.NewEncoder(w).Encode(snapshot) }, nil
}

func (c counter) Restore(r io.Reader) error {
	clear(c)
	return json.NewDecoder(r).Decode(&c)
}

var counterDesc = testservice.Describe("test.Counter", testservice.Unary("Add", counter.add))

func registerCounter(s grpc.ServiceRegistrar) replica.Snapshotter {
	c := counter{}
	s.RegisterService(&counterDesc, c)
	return c
}

func add(ctx context.Context, conn grpc.ClientConnInterface, name string) (int64, error) {
	ctx, cancel := context.WithTimeout(ctx, 20*time.Second)
	defer cancel()
	out := new(wrapperspb.Int64Value)
	err := conn.Invoke(ctx, "/test.Counter/Add", wrapperspb.String(name), out)
	return out.GetValue(), err
}

func TestCallsSurviveFailover(t *testing.T) {
	for _, level := range []understudy.Level{understudy.Reflected, understudy.Direct, understudy.Stable} {
		t.Run(level.String(), func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				c := understudytest.New(t, 3, registerCounter, understudytest.Level(level))
				conn := c.Dial("client")
				for i := int64(1); i <= 10; i++ {
					if n, err := add(t.Context(), conn, "x"); n != i || err != nil {
						t.Fatalf("call %d: got %d, %v", i, n, err)
					}
				}
				c.Kill(c.Primary())
				began := time.Now()
				for i := int64(11); i <= 20; i++ {
					if n, err := add(t.Context(), conn, "x"); n != i || err != nil {
						t.Fatalf("call %d: got %d, %v", i, n, err)
					}
				}
				t.Logf("10 calls after the kill took %v", time.Since(began))
				c.AwaitExecuted()
				c.AwaitInSync(2)
			})
		})
	}
}

// fatalRecorder turns a fatal failure into a panic, which recordFatal recovers.
type fatalRecorder struct{ testing.TB }

type fatalMessage string

func (fatalRecorder) Fatal(args ...any) { panic(fatalMessage(fmt.Sprint(args...))) }

func (r fatalRecorder) Fatalf(format string, args ...any) { r.Fatal(fmt.Sprintf(format, args...)) }

// recordFatal returns the message with which f failed the test, or any other panic.
func recordFatal(f func()) (message string) {
	defer func() {
		if p := recover(); p != nil {
			message = fmt.Sprint(p)
		}
	}()
	f()
	return ""
}

func TestAwaitInSyncWaitsForARestartedReplica(t *testing.T) {
	for _, n := range []int{2, 3} {
		synctest.Test(t, func(t *testing.T) {
			c := understudytest.New(t, n, registerCounter)
			for i := range 4 * n {
				i %= n
				c.Kill(i)
				c.Start(i)
				c.AwaitInSync(n)
				if role := c.Replica(i).Status().Role; role != replica.RolePrimary && role != replica.RoleBackup {
					t.Fatalf("replica %d of %d has the role %v", i, n, role)
				}
			}
		})
	}
}

func TestReplicaThatNeverStartedCausesNoPanic(t *testing.T) {
	type cluster = *understudytest.Cluster
	const neverStarted = "replica 1 was never started"
	for name, tt := range map[string]struct {
		use   func(cluster)
		fatal string // empty if the test continues
	}{
		"AwaitInSync":   {func(c cluster) { c.AwaitInSync(2) }, "timed out"},
		"Primary":       {func(c cluster) { c.Kill(0); c.Primary() }, "timed out"},
		"AwaitExit":     {func(c cluster) { _ = c.AwaitExit(1) }, neverStarted},
		"Replica":       {func(c cluster) { c.Replica(1).Status() }, neverStarted},
		"State":         {func(c cluster) { c.State(1) }, neverStarted},
		"Link":          {func(c cluster) { c.Link(1).Partition() }, neverStarted},
		"AwaitExecuted": {func(c cluster) { c.AwaitExecuted() }, ""},
		"Kill":          {func(c cluster) { c.Kill(1); c.Start(1); c.AwaitInSync(2) }, ""},
		"Crash":         {func(c cluster) { c.Crash(1); c.Reap(1); c.Start(1); c.AwaitInSync(2) }, ""},
		"PowerCut":      {func(c cluster) { c.PowerCut(1); c.LoseDisk(1); c.Start(1); c.AwaitInSync(2) }, ""},
	} {
		t.Run(name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				c := understudytest.New(fatalRecorder{t}, 1, registerCounter, understudytest.Journals(journal.Sync))
				c.AddReplica()
				got := recordFatal(func() { tt.use(c) })
				if !strings.Contains(got, tt.fatal) || tt.fatal == "" && got != "" {
					t.Errorf("failed with %q, want %q", got, tt.fatal)
				}
			})
		})
	}
}

func TestNewReportsTheErrorOfServeAtOnce(t *testing.T) {
	undeclared := func(s grpc.ServiceRegistrar) {
		testpb.RegisterTestServiceServer(s, &testpb.TestPingService{})
	}
	secondFails := understudytest.EachReplica(func(host string) []replica.Option {
		if host == "replica1" {
			return []replica.Option{replica.WithReadOnly("/no.Such/Method")}
		}
		return nil
	})

	for name, tt := range map[string]struct {
		start func(testing.TB)
		want  string
	}{
		"an undeclared streaming method": {
			func(t testing.TB) { understudytest.New(t, 3, undeclared, understudytest.Stateless()) },
			"/testing.testpb.v1.TestService/PingList",
		},
		"a later replica": {
			func(t testing.TB) { understudytest.New(t, 3, registerCounter, secondFails) },
			"/no.Such/Method",
		},
	} {
		t.Run(name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				began := time.Now()
				got := recordFatal(func() { tt.start(fatalRecorder{t}) })

				firstLine, _, _ := strings.Cut(got, "\n")
				if !strings.Contains(firstLine, tt.want) {
					t.Errorf("failed with %q, want a first line that names %s", got, tt.want)
				}
				if took := time.Since(began); took > time.Second {
					t.Errorf("failed after %v of fake time, want at once", took)
				}
			})
		})
	}
}

func TestInvalidReplicaOptionFailsWithoutPanicInCleanup(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		invalid := understudytest.ReplicaOptions(replica.WithName(""))
		got := recordFatal(func() { understudytest.New(fatalRecorder{t}, 1, registerCounter, invalid) })
		if !strings.Contains(got, "WithName") {
			t.Errorf("failed with %q, want the error of WithName", got)
		}
	})
}
