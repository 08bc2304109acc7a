package understudytest_test

import (
	"context"
	"errors"
	"io"
	"math"
	"testing"
	"testing/synctest"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/metadata"
	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/types/known/emptypb"
	"google.golang.org/protobuf/types/known/wrapperspb"

	"github.com/understudy-rpc/understudy"
	"github.com/understudy-rpc/understudy/internal/testutil/testservice"
	"github.com/understudy-rpc/understudy/replica"
	"github.com/understudy-rpc/understudy/transport"
	"github.com/understudy-rpc/understudy/understudytest"
)

type number = wrapperspb.DoubleValue

// negativeZero is a value that protobuf's encoding preserves, but proto.Clone and proto.Merge drop.
func negativeZero() *number { return wrapperspb.Double(math.Copysign(0, -1)) }

func isNegativeZero(n *number) bool { return n.GetValue() == 0 && math.Signbit(n.GetValue()) }

// gauge keeps one number in a table.
type gauge struct{ callee *grpc.ClientConn }

var readings = understudy.NewTable[*number]("readings")

var gaugeDesc = testservice.Describe("test.Gauge",
	testservice.Unary("Set", (*gauge).set),
	testservice.Unary("SetOnPrimary", (*gauge).set),
	testservice.Unary("Post", func(g *gauge, ctx context.Context, in *number) (*emptypb.Empty, error) {
		_, err := g.set(ctx, in)
		return new(emptypb.Empty), err
	}).OneWay(),
	testservice.Unary("SetCallee", func(g *gauge, ctx context.Context, in *number) (*number, error) {
		out := new(number)
		return out, g.callee.Invoke(ctx, "/test.Gauge/Set", in, out)
	}),
	testservice.Unary("PostCallee", func(g *gauge, ctx context.Context, in *number) (*number, error) {
		return in, g.callee.Invoke(ctx, "/test.Gauge/Post", in, new(emptypb.Empty))
	}),
	testservice.Streaming[*gauge, *number, *number]("SetEach", true, true, func(g *gauge, s grpc.ServerStream) error {
		in := new(number)
		if err := s.RecvMsg(in); err != nil {
			return err
		}
		readings.Put(s.Context(), "x", in)
		return s.SendMsg(in)
	}),
	testservice.Unary("Get", func(_ *gauge, ctx context.Context, _ *number) (*number, error) {
		n, _ := readings.Get(ctx, "x")
		return n, nil
	}).ReadOnly(),
)

func (*gauge) set(ctx context.Context, in *number) (*number, error) {
	readings.Put(ctx, "x", in)
	return in, nil
}

func startGauge(t *testing.T, name string, callee *grpc.ClientConn) *understudytest.Cluster {
	opts := []replica.Option{replica.WithStockClients(), replica.WithPrincipal(replica.Anonymous),
		replica.WithPrimaryOnly("/test.Gauge/SetOnPrimary"), replica.WithKey("/test.Gauge/SetEach", "gauge")}
	if callee != nil {
		opts = append(opts, replica.WithCallees(callee))
	}
	return understudytest.New(t, 3, func(s grpc.ServiceRegistrar) {
		s.RegisterService(&gaugeDesc, &gauge{callee})
	}, understudytest.Name(name), understudytest.Tables(readings), understudytest.ReplicaOptions(opts...))
}

// sendNegativeZero calls a method of a gauge, and checks the reply unless the method is one-way.
func sendNegativeZero(ctx context.Context, conn *grpc.ClientConn, method string) (err error) {
	out := new(number)
	switch method {
	case "Post":
		return errors.Join(conn.Invoke(ctx, "/test.Gauge/Post", negativeZero(), new(emptypb.Empty)),
			transport.Flush(ctx, conn))
	case "SetEach":
		var s grpc.ClientStream
		if s, err = conn.NewStream(ctx, &gaugeDesc.Streams[0], "/test.Gauge/SetEach"); err == nil {
			err = errors.Join(s.SendMsg(negativeZero()), s.RecvMsg(out))
		}
	default:
		err = conn.Invoke(ctx, "/test.Gauge/"+method, negativeZero(), out)
	}
	if err == nil && !isNegativeZero(out) {
		return errors.New("the reply is not -0")
	}
	return err
}

// Each request is stored, transferred to a new replica, and read from it.
func TestEveryKindOfCallDeliversNegativeZero(t *testing.T) {
	for name, tt := range map[string]struct {
		method        string
		stock, nested bool
		key           bool // the call is sent twice with one idempotency key
	}{
		"unary":           {method: "Set"},
		"primary-only":    {method: "SetOnPrimary"},
		"one-way":         {method: "Post"},
		"stream":          {method: "SetEach"},
		"idempotency key": {method: "Set", key: true},
		"nested":          {method: "SetCallee", nested: true},
		"outbox":          {method: "PostCallee", nested: true},
		"stock":           {method: "Set", stock: true, key: true},
		"stock one-way":   {method: "Post", stock: true},
		"stock stream":    {method: "SetEach", stock: true},
	} {
		t.Run(name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				c := startGauge(t, "gauge", nil)
				conn := c.Dial("client")
				calls := 1
				ctx := metadata.AppendToOutgoingContext(t.Context(), "gauge", "x")
				if tt.stock {
					conn = c.DialStock("stock", []int{1})
				}
				if tt.nested {
					conn = startGauge(t, "caller", conn).Dial("client")
				}
				if tt.key {
					ctx = metadata.AppendToOutgoingContext(ctx, "idempotency-key", "1")
					calls = 2
				}
				for range calls {
					if err := sendNegativeZero(ctx, conn, tt.method); err != nil {
						t.Fatal(err)
					}
				}
				time.Sleep(time.Second) // for the outbox
				c.Start(c.AddReplica())
				c.AwaitInSync(4)
				if err := c.Replica(c.Primary()).Handover(ctx, "replica3"); err != nil {
					t.Fatal(err)
				}
				got := new(number)
				err := c.Dial("reader").Invoke(ctx, "/test.Gauge/Get", new(number), got)
				if err != nil || !isNegativeZero(got) {
					t.Errorf("stored %v, %v; want -0", got.GetValue(), err)
				}
			})
		})
	}
}

// cell is a state of one message. Its Snapshot either clones the message or encodes it at once.
type cell struct {
	value  *number
	clones bool
}

const touchCell = "/test.Cell/Touch"

var cellDesc = testservice.Describe("test.Cell",
	testservice.Unary("Touch", func(_ *cell, _ context.Context, in *number) (*number, error) { return in, nil }))

func (c *cell) Snapshot() (func(io.Writer) error, error) {
	value := c.value
	if c.clones {
		value = proto.CloneOf(value)
	}
	b, err := proto.MarshalOptions{Deterministic: true}.Marshal(value)
	return func(w io.Writer) error { _, err := w.Write(b); return err }, err
}

func (c *cell) Restore(r io.Reader) error {
	b, err := io.ReadAll(r)
	c.value = new(number)
	return errors.Join(err, proto.Unmarshal(b, c.value))
}

// This tests the trap that replica.Snapshotter names, and its remedy. If protobuf's Clone starts to
// preserve negative zero, the test fails, and that comment must name the last affected version.
func TestSnapshotKeepsNegativeZeroUnlessItUsesClone(t *testing.T) {
	for _, clones := range []bool{false, true} {
		synctest.Test(t, func(t *testing.T) {
			c := understudytest.New(t, 1, func(s grpc.ServiceRegistrar) replica.Snapshotter {
				state := &cell{value: negativeZero(), clones: clones}
				s.RegisterService(&cellDesc, state)
				return state
			})
			c.Start(c.AddReplica())
			c.AwaitInSync(2)
			if err := c.Dial("client").Invoke(t.Context(), touchCell, new(number), new(number)); err != nil {
				t.Fatal(err)
			}
			if err := c.Compare(); err != nil {
				t.Errorf("clones=%v: the snapshots differ: %v", clones, err)
			}
			if got := c.State(1).(*cell).value; isNegativeZero(got) == clones {
				t.Errorf("clones=%v: the joiner has %v", clones, got.GetValue())
			}
		})
	}
}
