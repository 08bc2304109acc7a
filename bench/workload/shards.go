package workload

import (
	"fmt"
	"io"
	"strings"
	"time"

	"github.com/understudy-rpc/understudy/bench/internal/cli"
	"github.com/understudy-rpc/understudy/bench/meter"
	"github.com/understudy-rpc/understudy/bench/report"
)

// Shards prints the pause of a move, the cost of routing and the memory per shard as name=value
// lines, and writes the cost of routing to the benchmark reference. The measurement is a test of
// the suite shards, whose service and procedures it shares.
func Shards(args []string, out, errOut io.Writer) error {
	if err := parseNoFlags("shards", args, errOut); err != nil {
		return err
	}
	ctx, cancel := cli.Interruptible(time.Hour)
	defer cancel()
	var output strings.Builder
	err := runProgram(ctx, io.MultiWriter(out, &output), errOut, "../test/system/shards/run.sh", "TestMeasure")
	if err != nil {
		return err
	}
	all := parseFigures(output.String())
	var b strings.Builder
	fmt.Fprintf(&b, "`make bench NAME=shards`, at revision %s. Each group receives %.0f calls/s with Poisson "+
		"arrivals.\n\n", meter.ThisMachine().Revision, all.get("calls_per_s_per_group"))
	report.WriteTable(&b, [][]string{
		{"Shards", "CPU per call, relative to an unsharded service (95 % interval)"},
		{"One", all.ratio("cpu_ratio_one_shard")},
		{"Two", all.ratio("cpu_ratio_two_shards")},
	})
	if err := all.checkComplete(); err != nil {
		return err
	}
	return report.ReplaceSection(report.ReferenceFile, "shards", b.String())
}
