package understudytest_test

import (
	"context"
	"encoding/json"
	"io"
	"maps"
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
