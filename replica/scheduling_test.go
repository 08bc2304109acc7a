package replica_test

import (
	"context"
	"fmt"
	"strings"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"github.com/grpc-ecosystem/go-grpc-middleware/v2/testing/testpb"
	"google.golang.org/grpc"
	"google.golang.org/grpc/metadata"
	"google.golang.org/protobuf/types/known/emptypb"

	"github.com/understudy-rpc/understudy"
	"github.com/understudy-rpc/understudy/interceptor"
	"github.com/understudy-rpc/understudy/internal/testutil/fakeload"
	"github.com/understudy-rpc/understudy/replica"
	"github.com/understudy-rpc/understudy/transport"
	"github.com/understudy-rpc/understudy/understudytest"
)

// scheduledCall is a call whose handler records its value and then waits for 100 ms.
type scheduledCall struct {
	value, method string
	client        int
	timeout       time.Duration
}

var foreignTables = understudytest.Tables(understudy.NewTable[*emptypb.Empty]("rows"))

// startOrder sends the calls 2 ms apart, and returns their values in the order in which they start.
func startOrder(t *testing.T, calls []scheduledCall, opts ...understudytest.Option) string {
	var mu sync.Mutex
	var order strings.Builder
	s := foreignService{handle: func(ctx context.Context, value string) error {
		_, err := understudy.SideEffect(ctx, "effect", func(context.Context) ([]byte, error) {
			mu.Lock()
			order.WriteString(value)
			mu.Unlock()
			time.Sleep(100 * time.Millisecond)
			return nil, nil
		})
		return err
	}}
	synctest.Test(t, func(t *testing.T) {
		c := newReflected(t, 1, s.register, opts...)
		conns := []*grpc.ClientConn{c.Dial("a"), c.Dial("b")}
		for _, conn := range conns { // opens the session; an empty key may fail
			_ = conn.Invoke(t.Context(), foreignPing, new(testpb.PingRequest), new(emptypb.Empty))
		}
		var wg sync.WaitGroup
		for _, call := range calls {
			wg.Go(func() {
				ctx, cancel := context.WithTimeout(t.Context(), call.timeout)
				defer cancel()
				ctx = metadata.AppendToOutgoingContext(ctx, "value", call.value)
				conn := conns[call.client]
				req := &testpb.PingRequest{Value: call.value}
				if err := conn.Invoke(ctx, call.method, req, new(emptypb.Empty)); err != nil {
					t.Error(err)
				} else if err := transport.Flush(ctx, conn); err != nil {
					t.Error(err)
				}
			})
			time.Sleep(2 * time.Millisecond)
		}
		wg.Wait()
	})
	return order.String()
}

// byLastLetter reverses the alphabetical order of the calls of startOrder.
func byLastLetter(c replica.WaitingCall) time.Duration {
	return time.Duration('z'-c.Metadata.Get("value")[0][0]) * 100 * time.Millisecond
}

func TestSchedulingPolicies(t *testing.T) {
	calls := []scheduledCall{
		{"a", foreignPing, 0, 9 * time.Second},
		{"b", foreignPing, 0, 9 * time.Second},
		{"c", foreignError, 0, 9 * time.Second},
		{"d", foreignPing, 1, time.Second},
	}
	modes := map[string][]understudytest.Option{"snapshots": nil, "tables": {foreignTables},
		"multiplexed": {foreignTables, understudytest.Load(fakeload.Busy)}}
	for _, c := range []struct {
		name, want string
		policy     replica.Policy
	}{
		{"reception", "abcd", replica.ByReception()},
		{"priority", "acbd", replica.ByPriority(map[string]int{foreignError: 1})},
		{"deadline", "adbc", replica.ByDeadline()},
		{"fair", "abdc", replica.ByFairShare()},
		{"metadata", "adcb", byLastLetter},
		{"panic", "abcd", func(replica.WaitingCall) time.Duration { panic("faulty policy") }},
	} {
		for mode, opts := range modes {
			t.Run(fmt.Sprint(c.name, "/", mode), func(t *testing.T) {
				policy := foreignOptions(replica.WithScheduling(c.policy))
				if got := startOrder(t, calls, append(opts, policy)...); got != c.want {
					t.Errorf("order = %s, want %s", got, c.want)
				}
			})
		}
	}
}

// The third call waits for the limit, and meanwhile another method uses its key.
func TestConcurrencyLimit(t *testing.T) {
	calls := []scheduledCall{
		{"a", foreignPing, 0, time.Second}, {"b", foreignPing, 0, time.Second}, {"c", foreignPing, 0, time.Second},
		{"d", foreignError, 0, time.Second}, {"c", foreignError, 0, time.Second}, {"e", foreignError, 0, time.Second},
	}
	for limit, want := range map[int]string{2: "abdcec", 3: "abcdec"} {
		got := startOrder(t, calls, foreignTables, foreignOptions(replica.WithConcurrencyLimit(foreignPing, limit),
			replica.WithKey(foreignPing, "value"), replica.WithKey(foreignError, "value")))
		if got != want {
			t.Errorf("limit %d: order = %s, want %s", limit, got, want)
		}
	}
}

func TestConcurrencyLimitOfAnUnknownTaskIsRejected(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		r, lis := newServerEnv(t).newReplica("replica0", new(ping), replica.WithConcurrencyLimit("payuot", 8))
		s := grpc.NewServer(interceptor.ServerOptions(r)...)
		wantErrorContains(t, "Serve", r.Serve(t.Context(), s, lis), "WithConcurrencyLimit", `"payuot"`)
	})
}

func TestOneWayOrderOverridesPolicy(t *testing.T) {
	var calls []scheduledCall
	for _, value := range []string{"a", "b", "c", "d"} {
		calls = append(calls, scheduledCall{value, foreignEmpty, 0, time.Second})
	}
	opts := foreignOptions(replica.WithOneWay(foreignEmpty), replica.WithScheduling(byLastLetter),
		replica.WithIncomingMetadata("value"))
	if got := startOrder(t, calls, foreignTables, opts); got != "abcd" {
		t.Errorf("order = %s, want abcd", got)
	}
}
