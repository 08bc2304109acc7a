package workload

import (
	"io"
	"time"

	"github.com/understudy-rpc/understudy/bench/internal/cli"
)

// Shards prints the pause of a move, the cost of routing and the memory per shard as name=value
// lines. The measurement is a test of the suite shards, whose service and procedures it shares.
func Shards(args []string, out, errOut io.Writer) error {
	if err := parseNoFlags("shards", args, errOut); err != nil {
		return err
	}
	ctx, cancel := cli.Interruptible(time.Hour)
	defer cancel()
	return runProgram(ctx, out, errOut, "../test/system/shards/run.sh", "TestMeasure")
}
