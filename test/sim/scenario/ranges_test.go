package scenario

import (
	"context"
	"fmt"
	"math/rand/v2"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/protobuf/types/known/wrapperspb"

	"github.com/understudy-rpc/understudy"
	"github.com/understudy-rpc/understudy/internal/testutil/testservice"
	disks "github.com/understudy-rpc/understudy/journal"
	"github.com/understudy-rpc/understudy/replica"
	"github.com/understudy-rpc/understudy/transport"
	"github.com/understudy-rpc/understudy/understudytest"
)

const (
	rangesRun, rangesGet      = "/test.Ranges/Run", "/test.Ranges/Get"
	rangesPrimary, rangesList = "/test.Ranges/Primary", "/test.Ranges/List"
	rangesEverything          = "/test.Ranges/Everything" // read-only, without keys
)

var (
	byValue, allByValue = understudy.NewIndex(rowTable, 1, "value"), understudy.NewIndex(rowTable, 0, "value")

	rangesDesc = testservice.Describe("test.Ranges",
		testservice.Unary("Run", ranges.run), testservice.Unary("Primary", ranges.run),
		testservice.Unary("Get", ranges.run).ReadOnly(), testservice.Unary("Everything", ranges.run).ReadOnly(),
		testservice.Streaming[ranges, *script, *script]("List", true, true, ranges.list))
)

type ranges struct{ released chan struct{} }

// run executes a script. Its scans return the values of the rows below the first key.
func (s ranges) run(ctx context.Context, in *rowScript) (*script, error) {
	out := new(script)
	first := in.GetOneofs()[0]
	for op := range strings.FieldsSeq(in.GetName()) {
		switch key, value, isPut := strings.Cut(op, "="); {
		case isPut:
			rowTable.Put(ctx, understudy.Path(key), wrapperspb.String(value))
		case op[0] == '+': // slowly, and at another speed on each replica
			row, _ := rowTable.Get(ctx, understudy.Path(op[1:]))
			time.Sleep(rand.N(2 * time.Millisecond))
			rowTable.Put(ctx, understudy.Path(op[1:]), wrapperspb.String(row.GetValue()+in.GetEdition()))
		case op == "hold":
			<-s.released
		case op == "scan":
			for _, row := range rowTable.Scan(ctx, understudy.Path(first)) {
				out.Value += row.GetValue()
			}
		case op == "sorted":
			for _, row := range map[bool]*understudy.Index[*script]{false: byValue, true: allByValue}[first == ""].
				Scan(ctx, understudy.Path(first)) {
				out.Value += row.GetValue()
			}
		case op == "page": // the two rows after the one with the value and key in Edition
			value, key, _ := strings.Cut(in.GetEdition(), ",")
			for key, row := range allByValue.Scan(ctx, "", understudy.After(value, key)) {
				out.Value += row.GetValue() + "," + string(key) + " "
				if strings.Count(out.Value, " ") == 2 {
					break
				}
			}
		case op == "pop":
			for key, row := range byValue.Scan(ctx, understudy.Path(first)) {
				rowTable.Delete(ctx, key)
				out.Value += row.GetValue()
				break
			}
		}
	}
	return out, nil
}

// list sends one row below "a" for each message that it receives, so it blocks inside a scan.
func (ranges) list(stream grpc.ServerStream) error {
	ctx := stream.Context()
	last := new(script)
	understudy.StreamState(ctx, last)
	if _, err := testservice.Receive(stream); err != nil {
		return err
	}
	for key, row := range rowTable.Scan(ctx, "a", understudy.After(last.Value)) {
		last.Value = string(key)
		if stream.SendMsg(row) != nil {
			break
		}
		if _, err := testservice.Receive(stream); err != nil {
			return err
		}
	}
	return nil
}

func withRanges(t *testing.T, n int, test func(*testing.T, *rowGroup), opts ...understudytest.Option) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		g := &rowGroup{t: t, released: make(chan struct{})}
		g.release = sync.OnceFunc(func() { close(g.released) })
		defer g.release()
		options := []replica.Option{replica.WithPrimaryOnly(rangesPrimary), replica.WithKey(rangesList, "row...")}
		for _, method := range []string{rangesRun, rangesGet, rangesPrimary} {
			options = append(options, replica.WithKey(method, "oneofs..."))
		}
		g.Cluster = newReflected(t, n, func(r grpc.ServiceRegistrar) {
			r.RegisterService(&rangesDesc, ranges{g.released})
		}, append([]understudytest.Option{understudytest.Tables(rowTable, byValue, allByValue),
			understudytest.Logger(verbose), understudytest.ReplicaOptions(options...)}, opts...)...)
		if n > 0 {
			g.conn = g.Dial("client")
		}
		test(t, g)
	})
}

func TestRangesOverlappingTurnsRunAsIfSerially(t *testing.T) {
	withRanges(t, 2, func(t *testing.T, g *rowGroup) {
		var callers sync.WaitGroup
		var stop atomic.Bool
		var calls [4]atomic.Int64
		call := func(i int, key, ops string) {
			in := &rowScript{Name: ops, Oneofs: []string{key}, Edition: fmt.Sprint(i)}
			if err := g.conn.Invoke(t.Context(), rangesRun, in, new(script)); err != nil {
				t.Error(err)
			}
			calls[i].Add(1)
		}
		for i, key := range []string{"a/1", "a/2", "ab", "a/1", "a/2", "ab"} {
			callers.Go(func() {
				for !stop.Load() && calls[i%3].Load() < 1000 {
					call(i%3, key, "+"+key)
				}
			})
		}
		for range 20 {
			call(3, "a", "+a/1 +a/2 scan sorted")
		}
		stop.Store(true)
		callers.Wait()
		for i, key := range []string{"a/1", "a/2"} {
			row, _ := rowTable.Get(g.Replica(0).ReadContext(t.Context()), understudy.Path(key))
			if n := int(calls[i].Load()); len(row.GetValue()) != n+20 || n >= 1000 {
				t.Errorf("row %s has %d of %d+20 writes; at 1000, its calls have starved the key above it",
					key, len(row.GetValue()), n)
			}
		}
		g.wantNoMismatch()
	})
}

func TestRangesKeyBlocksOnlyAboveAndBelow(t *testing.T) {
	withRanges(t, 2, func(t *testing.T, g *rowGroup) {
		holder := g.start(rangesRun, "a/1", "a/1/x=1 hold", "")
		g.want(rangesRun, "a/2,a/10,ab", "a/2=2 ab/1=b", "")
		for _, key := range []string{"a", "a/1/x"} {
			_, err := g.call(10*time.Millisecond, rangesRun, key, "")
			wantStatus(t, err, codes.DeadlineExceeded)
		}
		g.want(rangesGet, "a", "scan", "2")
		g.release()
		holder()
		for _, op := range []string{"ab/1=x", "a=x", "a/10=x", "sorted"} {
			if _, err := g.call(time.Second, rangesRun, "a/1", "a/1/x=x "+op); err == nil {
				t.Errorf("%q succeeded with the key a/1", op)
			}
		}
		g.want(rangesRun, "a", "scan", "12")
		g.wantNoMismatch()
	})
}

// The backup restores the stream from a checkpoint, which has only the rows of that moment.
func TestRangesStreamThatBlocksInsideAScanSeesCurrentRows(t *testing.T) {
	withRanges(t, 2, func(_ *testing.T, g *rowGroup) {
		g.want(rangesRun, "a", "a/1=1 a/3=old a/5=5", "")
		stream := g.open(g.conn, rangesList, "a").send("").want("1")
		g.want(rangesRun, "a", "a/0=0 a/2=2 a/3=3", "")
		g.Kill(1)
		g.Start(1)
		time.Sleep(2 * time.Second)
		g.AwaitInSync(2)
		stream.send("").want("2").send("").want("3")
		g.wantNoMismatch()
		g.Kill(0)
		stream.send("").want("5")
	})
}

func TestIndexSurvives(t *testing.T) {
	join := func(g *rowGroup) {
		g.Kill(1)
		g.Start(1)
		time.Sleep(2 * time.Second)
		g.AwaitInSync(2)
	}
	failover := func(g *rowGroup) { g.Kill(0) }
	passive := func(s replica.Standby) []understudytest.Option {
		return []understudytest.Option{understudytest.EachReplica(func(string) []replica.Option {
			return []replica.Option{replica.WithPassive(s)}
		})}
	}
	for name, tc := range map[string]struct {
		event func(*rowGroup)
		opts  []understudytest.Option
	}{
		"failover": {failover, nil}, "warm": {failover, passive(replica.Warm)},
		"cold": {failover, passive(replica.Cold)},
		"power cut": {func(g *rowGroup) {
			g.PowerCut(0, 1)
			g.Start(0)
			g.Start(1)
		}, []understudytest.Option{understudytest.Journals(disks.Sync), understudytest.Level(understudy.Stable)}},
	} {
		t.Run(name, func(t *testing.T) {
			withRanges(t, 2, func(_ *testing.T, g *rowGroup) {
				g.want(rangesRun, "a", "a/1=z a/2=y a/3=a a/4=b", "")
				join(g) // these rows are in a checkpoint, and the calls below in the log
				g.want(rangesRun, "a", "pop", "a")
				g.want(rangesPrimary, "a", "a/1=c a/5=d pop", "b")
				g.want(rangesRun, "a", "sorted", "cdy")
				g.wantNoMismatch()
				tc.event(g)
				g.want(rangesRun, "a", "pop sorted", "cdy")
			}, tc.opts...)
		})
	}
}

func TestIndexIsAddedAndRemovedInRollingUpgrade(t *testing.T) {
	withRanges(t, 2, func(t *testing.T, g *rowGroup) {
		writes := 0
		roll := func(declared ...understudy.Declaration) {
			onlyTables(declared...)(g.Cluster)
			for i := range 2 {
				g.Kill(i)
				g.Start(i)
				time.Sleep(2 * time.Second)
				g.AwaitInSync(2)
				writes++
				g.want(rangesRun, "a", fmt.Sprintf("a/%d=%d", writes, 9-writes), "")
				g.wantNoMismatch()
			}
			mustSucceed(t, g.Compare())
		}
		g.want(rangesRun, "a", "a/0=9", "")
		roll(rowTable, byValue)
		g.want(rangesGet, "a", "sorted", "789")
		roll(rowTable)
		_, err := g.call(time.Second, rangesGet, "a", "sorted")
		wantStatus(t, err, codes.FailedPrecondition)
	}, onlyTables(rowTable))
}

// onlyTables is like understudytest.Tables, but replaces the earlier declarations.
func onlyTables(declared ...understudy.Declaration) understudytest.Option {
	return func(c *understudytest.Cluster) {
		understudytest.Stateless()(c)
		understudytest.Tables(declared...)(c)
	}
}

func TestIndexFollowsItsSlot(t *testing.T) {
	withRanges(t, 0, func(t *testing.T, g *rowGroup) {
		a := g.addShard("a")
		b := g.addShard("b")
		mustSucceed(t, a.adopt(allSlots(1)))
		a.want(rangesRun, "k", "k/1=3 k/2=1", "")
		a.want(rangesRun, "stays", "stays/1=2", "")
		a.want(rangesEverything, "", "sorted", "123")

		mustSucceed(t, a.cedeTo(b, slotsOf("k", 2)))
		_, err := a.call(time.Second, rangesEverything, "", "sorted")
		wantStatus(t, err, codes.Unavailable)
		a.want(rangesGet, "stays", "sorted", "2")
		a.moveTo(b, slotsOf("k", 2))
		b.want(rangesRun, "k", "pop sorted", "13")
		b.moveTo(a, slotsOf("k", 3))
		a.want(rangesEverything, "", "sorted", "23")

		// An entry that the first move had left behind would list this row a second time.
		a.want(rangesRun, "k", "k/2=4", "")
		a.want(rangesEverything, "", "sorted", "234")
	})
}

// scanAll lists "value,key" of all rows, and calls each after every one.
func (g *rowGroup) scanAll(compare func(a, b string) int, each func(n int)) (items []string, _ error) {
	page := func(ctx context.Context, after string, group grpc.CallOption) ([]string, error) {
		in := &rowScript{Name: "page", Oneofs: []string{""}, Edition: after}
		out := new(script)
		err := g.conn.Invoke(ctx, rangesEverything, in, out, group)
		return strings.Fields(out.GetValue()), err
	}
	for item, err := range transport.Scan(g.t.Context(), g.conn, "", compare, page) {
		if err != nil {
			return items, err
		}
		items = append(items, item)
		each(len(items))
	}
	return items, nil
}

func TestScanAcrossShardsYieldsEachRowOnceInOrder(t *testing.T) {
	withRanges(t, 2, func(t *testing.T, g *rowGroup) {
		var want []string
		for i := range 30 {
			key := fmt.Sprintf("k%02d", i)
			value := fmt.Sprint(i * 7 % 10)
			g.want(rangesRun, key, key+"="+value, "")
			want = append(want, value+","+key)
		}
		slices.Sort(want)
		b := g.addShard("b")
		c := g.addShard("c")
		var moving sync.WaitGroup
		defer moving.Wait()
		got, err := g.scanAll(strings.Compare, func(n int) {
			switch n {
			case 3:
				g.InitShards()
				g.Balance(b.Cluster, c.Cluster)
			case 9:
				b.Kill(b.Primary())
				b.Start(0)
			case 15:
				c.Drain()
			case 21: // the scan meets a slot that no group serves
				b.TakeKeys("k07")
				b.cedeKey("k07", c)
				moving.Go(func() {
					time.Sleep(2 * time.Second)
					c.TakeKeys("k07")
				})
			}
		})
		if err != nil || !slices.Equal(got, want) {
			t.Errorf("got %q, %v; want %q", got, err, want)
		}
		_, err = g.scanAll(func(a, b string) int { return strings.Compare(b, a) }, func(int) {})
		wantStatus(t, err, codes.Internal)
	})
}

func TestScanAcrossShardsFailsWhileSlotsAreSuspended(t *testing.T) {
	withRanges(t, 2, func(t *testing.T, g *rowGroup) {
		g.want(rangesRun, "a", "a=1", "")
		g.InitShards()
		shard{g, "test"}.save()()
		g.conn = g.Dial("late")
		_, err := g.scanAll(strings.Compare, func(int) {})
		wantStatus(t, err, codes.Unavailable)
		_, err = g.call(time.Second, rangesEverything, "", "sorted")
		wantStatus(t, err, codes.Unavailable)
	}, withDisks)
}
