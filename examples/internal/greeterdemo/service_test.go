package greeterdemo

import (
	"context"
	"sync"
	"testing"

	"go.uber.org/goleak"
	"google.golang.org/protobuf/types/known/wrapperspb"

	"github.com/understudy-rpc/understudy"
	"github.com/understudy-rpc/understudy/examples/greeter/helloworld"
	"github.com/understudy-rpc/understudy/understudytest"
)

func TestMain(m *testing.M) { goleak.VerifyTestMain(m) }

// fakeGreeter replaces the real service, which is in a main package and cannot be imported.
type fakeGreeter struct {
	helloworld.UnimplementedGreeterServer
}

var testService = Service{fakeGreeter{}, understudy.NewTable[*wrapperspb.UInt64Value]("counts")}

func (fakeGreeter) SayHello(ctx context.Context, req *helloworld.HelloRequest) (*helloworld.HelloReply, error) {
	key := understudy.Key(req.GetName())
	count, _ := testService.Counts.Get(ctx, key)
	count.Value++
	testService.Counts.Put(ctx, key, count)
	return &helloworld.HelloReply{Message: greeting(req.GetName(), count.Value)}, nil
}

// localGreeter runs testService without a replica.
type localGreeter struct {
	mu     sync.Mutex // serializes the calls
	tables context.Context
}

func newGreeter(t *testing.T) *localGreeter {
	return &localGreeter{tables: understudytest.Context(t, testService.Counts)}
}

func (g *localGreeter) SayHello(_ context.Context, req *helloworld.HelloRequest) (*helloworld.HelloReply, error) {
	g.mu.Lock()
	defer g.mu.Unlock()
	return testService.Greeter.SayHello(g.tables, req)
}

func TestParseGreeting(t *testing.T) {
	t.Parallel()
	for _, c := range []struct {
		name, message string
		want          uint64 // 0 if an error is expected
	}{
		{"ann", "Hello ann, greeting 1", 1},
		{"ann", "Hello ann, greeting 18446744073709551615", 1<<64 - 1},
		{"ann, greeting 7", "Hello ann, greeting 7, greeting 8", 8},
		{"", "Hello , greeting 3", 3},
		{"ann", "Hello ann, greeting 0", 0},
		{"ann", "Hello ann, greeting 01", 0},
		{"ann", "Hello ann, greeting +1", 0},
		{"ann", "Hello ann, greeting 1 ", 0},
		{"ann", "Hello ann, greeting ", 0},
		{"ann", "Hello ann, greeting 18446744073709551616", 0},
		{"ann", "Hello ben, greeting 1", 0},
		{"ann", "Hello ann", 0},
		{"ann", "", 0},
	} {
		n, err := parseGreeting(c.name, c.message)
		if n != c.want || (err == nil) != (c.want > 0) {
			t.Errorf("parseGreeting(%q, %q) = %d, %v; want %d", c.name, c.message, n, err, c.want)
		}
	}
}
