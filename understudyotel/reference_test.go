package understudyotel

import (
	"slices"
	"testing"

	"github.com/understudy-rpc/understudy/internal/testutil/reference"
)

func TestReference(t *testing.T) {
	const page = "../docs/reference/metrics.md"
	header := []string{"Metric", "Type", "Unit", "Description"}
	failovers := [][]string{{"`" + failoverDuration + "`", "histogram", "s", failoverHelp}}
	reference.Section(t, page, "replica metrics",
		reference.Table(header, slices.Concat(rowsOf(replicaMetrics), rowsOf(statsMetrics), failovers)))
	reference.Section(t, page, "client metrics", reference.Table(header, rowsOf(clientMetrics)))
}

func rowsOf[T any](defs []metricDef[T]) (rows [][]string) {
	types := map[kind]string{
		counter: "counter", durationCounter: "counter", upDownCounter: "up-down counter",
		gauge: "gauge", durationGauge: "gauge",
	}
	for _, d := range defs {
		rows = append(rows, []string{"`" + d.name + "`", types[d.kind], d.unit, d.help})
	}
	return rows
}
