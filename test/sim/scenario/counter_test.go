package scenario

import (
	"context"
	"encoding/json"
	"fmt"
	"io"
	"log/slog"
	"os"
	"sync"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/protobuf/types/known/emptypb"
	"google.golang.org/protobuf/types/known/wrapperspb"

	"github.com/understudy-rpc/understudy/internal/testutil/testservice"
	"github.com/understudy-rpc/understudy/replica"
)

// counter is a service with one counter per name.
type counter struct {
	mu    sync.Mutex // guards count, which tests read too
	count map[string]int64
}

type counterServer interface {
	add(ctx context.Context, name string) (int64, error)
	get(ctx context.Context) int64
}

func (c *counter) add(_ context.Context, name string) (int64, error) {
	c.mu.Lock()
	defer c.mu.Unlock()
	c.count[name]++
	return c.count[name], nil
}

func (c *counter) Snapshot() (func(io.Writer) error, error) {
	c.mu.Lock()
	defer c.mu.Unlock()
	b, err := json.Marshal(c.count)
	return func(w io.Writer) error {
		_, err := w.Write(b)
		return err
	}, err
}

func (c *counter) Restore(r io.Reader) error {
	c.mu.Lock()
	defer c.mu.Unlock()
	c.count = map[string]int64{}
	return json.NewDecoder(r).Decode(&c.count)
}

func (c *counter) String() string {
	c.mu.Lock()
	defer c.mu.Unlock()
	return fmt.Sprint(c.count)
}

// get returns the sum of all counters.
func (c *counter) get(context.Context) (sum int64) {
	c.mu.Lock()
	defer c.mu.Unlock()
	for _, n := range c.count {
		sum += n
	}
	return sum
}

// counterDesc describes an ordered method (Add), a read-only one (Get) and a one-way one (Note).
var counterDesc = testservice.Describe("test.Counter",
	testservice.Unary("Add",
		func(c counterServer, ctx context.Context, name *wrapperspb.StringValue) (*wrapperspb.Int64Value, error) {
			n, err := c.add(ctx, name.GetValue())
			return wrapperspb.Int64(n), err
		}),
	testservice.Unary("Get",
		func(c counterServer, ctx context.Context, _ *wrapperspb.StringValue) (*wrapperspb.Int64Value, error) {
			return wrapperspb.Int64(c.get(ctx)), nil
		}).ReadOnly(),
	testservice.Unary("Note",
		func(c counterServer, ctx context.Context, name *wrapperspb.StringValue) (*emptypb.Empty, error) {
			_, err := c.add(ctx, name.GetValue())
			return new(emptypb.Empty), err
		}).OneWay())

func registerCounter(s grpc.ServiceRegistrar) replica.Snapshotter {
	c := &counter{count: map[string]int64{}}
	s.RegisterService(&counterDesc, c)
	return c
}

func add(ctx context.Context, conn grpc.ClientConnInterface, name string) (int64, error) {
	return invoke(ctx, conn, "Add", name)
}

func get(ctx context.Context, conn grpc.ClientConnInterface) (int64, error) {
	return invoke(ctx, conn, "Get", "")
}

func invoke(ctx context.Context, conn grpc.ClientConnInterface, method, name string) (int64, error) {
	ctx, cancel := context.WithTimeout(ctx, 20*time.Second)
	defer cancel()
	out := new(wrapperspb.Int64Value)
	err := conn.Invoke(ctx, "/test.Counter/"+method, wrapperspb.String(name), out)
	return out.GetValue(), err
}

var verbose = slog.New(slog.DiscardHandler)

func init() {
	if os.Getenv("UNDERSTUDY_LOG") != "" {
		verbose = slog.New(slog.NewTextHandler(os.Stderr, &slog.HandlerOptions{Level: slog.LevelDebug}))
	}
}
