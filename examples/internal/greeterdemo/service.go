package greeterdemo

import (
	"context"
	"fmt"
	"strconv"
	"strings"

	"google.golang.org/protobuf/types/known/wrapperspb"

	"github.com/understudy-rpc/understudy"
	"github.com/understudy-rpc/understudy/examples/greeter/helloworld"
)

// Service is the greeter that the demo replicates.
type Service struct {
	Greeter helloworld.GreeterServer                   // must reply "Hello NAME, greeting N"
	Counts  *understudy.Table[*wrapperspb.UInt64Value] // by name
}

// readCounts returns all counts in the tables of ctx.
func (s Service) readCounts(ctx context.Context) map[string]uint64 {
	counts := map[string]uint64{}
	for key, count := range s.Counts.Scan(ctx, "") {
		counts[understudy.SplitKey(key)[0]] = count.Value
	}
	return counts
}

// greeting returns the expected text of the nth reply for name.
func greeting(name string, n uint64) string {
	return "Hello " + name + ", greeting " + strconv.FormatUint(n, 10)
}

// parseGreeting extracts the number from a reply for name, which may contain any characters.
func parseGreeting(name, message string) (uint64, error) {
	digits, ok := strings.CutPrefix(message, "Hello "+name+", greeting ")
	n, err := strconv.ParseUint(digits, 10, 64)
	if !ok || err != nil || n == 0 || greeting(name, n) != message {
		return 0, fmt.Errorf("reply %.100q is not a greeting for %.100q", message, name)
	}
	return n, nil
}
