package scenario

import (
	"context"
	"fmt"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/metadata"
	"google.golang.org/protobuf/types/known/wrapperspb"

	"github.com/understudy-rpc/understudy"
	"github.com/understudy-rpc/understudy/internal/testutil/testservice"
	"github.com/understudy-rpc/understudy/internal/wire"
	"github.com/understudy-rpc/understudy/replica"
	"github.com/understudy-rpc/understudy/understudytest"
)

const (
	producerStream = "/test.FuncStreams/Producer"
	workerStream   = "/test.FuncStreams/Worker"
)

var funcStreamsDesc = testservice.Describe("test.FuncStreams",
	testservice.Streaming[funcs, *script, *script]("Producer", true, true, funcs.serve),
	testservice.Streaming[funcs, *script, *script]("Worker", true, true, funcs.serve))

// serve calls the function that each message names, and replies with that name.
func (f funcs) serve(stream grpc.ServerStream) error {
	ctx := stream.Context()
	key := metadata.ValueFromIncomingContext(ctx, "row")[0]
	for {
		name, err := testservice.Receive(stream)
		if err != nil {
			return err
		}
		if err := f[name](ctx, understudy.Path(key)); err != nil {
			return err
		}
		if err := testservice.Send(stream, name); err != nil {
			return err
		}
	}
}

// withFuncStreams is like withFuncs for a service that also has streams, under a small quota.
func withFuncStreams(t *testing.T, f funcs, test func(*testing.T, *rowGroup), opts ...understudytest.Option) {
	t.Parallel()
	register := func(r grpc.ServiceRegistrar) {
		r.RegisterService(&funcsDesc, f)
		r.RegisterService(&funcStreamsDesc, f)
	}
	defaults := []understudytest.Option{
		understudytest.Tables(rowTable),
		understudytest.Logger(verbose),
		understudytest.ReplicaOptions(replica.WithStateQuota(smallQuota), replica.WithPrimaryOnly(funcsPrimary),
			replica.WithKey(producerStream, "row"), replica.WithKey(workerStream, "row")),
	}

	synctest.Test(t, func(t *testing.T) {
		g := &rowGroup{t: t, Cluster: understudytest.New(t, 2, register, append(defaults, opts...)...)}
		g.conn = g.Dial("client")
		test(t, g)
		g.wantNoMismatch()
	})
}

// The table's name is as long as that of rowTable, so a row that moves between them keeps its size.
var (
	doneTable     = understudy.NewTable[*wrapperspb.StringValue]("done")
	withDoneTable = understudytest.Tables(rowTable, doneTable,
		understudy.NewIndex(doneTable, 0, "value"), understudy.NewIndex(doneTable, 0, "-value"))
)

func putKilobyte(ctx context.Context, key understudy.Path) error {
	putText(ctx, key, strings.Repeat("x", 1000))
	return nil
}

// moveRows returns a handler that moves up to n rows below its key to doneTable.
func moveRows(n int) func(context.Context, understudy.Path) error {
	return func(ctx context.Context, key understudy.Path) error {
		moved := 0
		for rowKey, row := range rowTable.Scan(ctx, key) {
			rowTable.Delete(ctx, rowKey)
			doneTable.Put(ctx, rowKey, row)
			moved++
			if moved == n {
				break
			}
		}
		return nil
	}
}

func TestIndexEntriesCountAsGrowth(t *testing.T) {
	const rows = 40 // three quarters of the quota
	for _, method := range []string{funcsRun, funcsPrimary, producerStream} {
		for _, batch := range []int{1, rows} {
			t.Run(fmt.Sprint(method, batch), func(t *testing.T) {
				withFuncStreams(t, funcs{"add": putKilobyte, "move": moveRows(batch)}, func(t *testing.T, g *rowGroup) {
					for i := range rows {
						_, err := g.call(time.Minute, funcsRun, fmt.Sprint("q/", i), "add")
						mustSucceed(t, err)
					}

					var err error
					for i := 0; i < rows && err == nil; i++ {
						if method == producerStream {
							_, err = testservice.Receive(g.open(g.conn, method, "q").send("move"))
						} else {
							_, err = g.call(time.Minute, method, "q", "move")
						}
					}
					if s := g.state(); !isQuotaError(err) || s.Bytes > smallQuota*17/16 {
						t.Errorf("the moves ended with %v at %+v, want a refusal near the quota", err, s)
					}
				}, withDoneTable)
			})
		}
	}
}

// The call fits its allowance only without the index. A replica that counted its own indexes, or
// those of a later primary, would disagree with the log on whether the call asks for space.
func TestReplicasWithDifferentIndexesAgreeOnGrowth(t *testing.T) {
	plain := onlyTables(rowTable)
	indexed := onlyTables(rowTable, understudy.NewIndex(rowTable, 0, "value"))
	for name, releases := range map[string][2]understudytest.Option{
		"added":   {plain, indexed},
		"removed": {indexed, plain},
	} {
		t.Run(name, func(t *testing.T) {
			withRows(t, func(t *testing.T, g *rowGroup) {
				row := strings.Repeat("x", 300)
				wait := g.start(rowsRun, "parked", "fill:300 hold", row)

				releases[1](g.Cluster)
				for _, i := range []int{1, 0} {
					g.Kill(i)
					g.Start(i)
					g.AwaitInSync(2)
					g.want(rowsRun, fmt.Sprint(i), "fill:100", row[:100])
				}

				g.release()
				wait()
				g.wantNoMismatch()
				mustSucceed(t, g.Compare())
			}, withSmallQuota, releases[0])
		})
	}
}

func TestClientCannotPoseAsAnOutboxToUseTheReserve(t *testing.T) {
	withRows(t, func(t *testing.T, g *rowGroup) {
		g.fillQuota()

		const signatureKey = "understudy-signature-bin"
		id := fmt.Sprintf("%x-", g.View().Group.ID)
		forged := strings.Repeat("x", 40) + g.Group() + "\x00replica0"
		for _, md := range []metadata.MD{
			metadata.Pairs(wire.MessageKey, id),
			metadata.Pairs(wire.MessageKey, id, signatureKey, forged),
		} {
			ctx := metadata.NewOutgoingContext(t.Context(), md)
			err := g.conn.Invoke(ctx, rowsRun, &rowScript{Name: "add:x", Oneofs: []string{"new"}}, new(script))
			wantStatus(t, err, codes.ResourceExhausted)
		}
	}, withSmallQuota)
}

// A longer term and a later entry both lengthen the encoding of a timer.
func TestFullGroupRenewsLeasesWithoutADeclaration(t *testing.T) {
	t.Parallel()
	lease := func(d time.Duration) func(context.Context, understudy.Path) error {
		return func(ctx context.Context, key understudy.Path) error {
			putText(ctx, key, "", understudy.TTL(d))
			return setIn(d)(ctx, key)
		}
	}
	f := funcs{"fire": markFired, "add": putKilobyte, "short": lease(10 * time.Second), "long": lease(time.Hour)}

	withFuncs(t, 2, f, func(t *testing.T, g *rowGroup) {
		g.want(funcsAll, "a", "short", "")
		g.fillUp(funcsRun, "add")
		setStateQuota(t, g.Cluster, smallQuota/2, 0, 1) // no reserve is left
		g.want(funcsRun, "a", "long", "")
	}, withSmallQuota)
}

// A timer stores all keys of the call that sets it, so replacing one can grow the state.
func TestReplacedTimerCountsItsKeys(t *testing.T) {
	t.Parallel()
	f := funcs{"fire": markFired, "add": putKilobyte, "set": setIn(time.Hour)}
	withFuncs(t, 2, f, func(_ *testing.T, g *rowGroup) {
		g.want(funcsRun, "a", "set", "")
		g.fillUp(funcsRun, "add")
		g.wantQuotaError(funcsRun, "a,"+strings.Repeat("k", 500), "set")
	}, withSmallQuota)
}
