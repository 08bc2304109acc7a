package greeterdemo

import (
	"context"
	"encoding/json"
	"errors"
	"io"
	"maps"
	"testing"

	"go.uber.org/goleak"

	"github.com/understudy-rpc/understudy/examples/greeter/helloworld"
)

func TestMain(m *testing.M) { goleak.VerifyTestMain(m) }

// fakeGreeter replaces the real service, which is in a main package and cannot be imported.
type fakeGreeter struct {
	helloworld.UnimplementedGreeterServer
	counts map[string]uint64
}

func newGreeter() *lockedService {
	return &lockedService{Service: &fakeGreeter{counts: map[string]uint64{}}}
}

func (g *fakeGreeter) SayHello(_ context.Context, req *helloworld.HelloRequest) (*helloworld.HelloReply, error) {
	g.counts[req.GetName()]++
	return &helloworld.HelloReply{Message: greeting(req.GetName(), g.counts[req.GetName()])}, nil
}

func (g *fakeGreeter) Snapshot() (func(io.Writer) error, error) {
	counts := maps.Clone(g.counts)
	return func(w io.Writer) error { return json.NewEncoder(w).Encode(counts) }, nil
}

func (g *fakeGreeter) Restore(r io.Reader) error {
	clear(g.counts)
	return json.NewDecoder(r).Decode(&g.counts)
}

func readCounts(t *testing.T, s *lockedService) (counts map[string]uint64) {
	t.Helper()
	b, err := json.Marshal(s)
	if err := errors.Join(err, json.Unmarshal(b, &counts)); err != nil {
		t.Fatal(err)
	}
	return counts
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
