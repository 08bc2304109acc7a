package server

import (
	"flag"
	"log/slog"
	"slices"
	"strings"
	"testing"

	"github.com/prometheus/client_golang/prometheus"

	"github.com/understudy-rpc/understudy/internal/testutil/reference"
	"github.com/understudy-rpc/understudy/journal/archive"
	"github.com/understudy-rpc/understudy/journal/archive/mirror"
	"github.com/understudy-rpc/understudy/server/internal/settings"
)

func TestReference(t *testing.T) {
	var common, all, export flag.FlagSet
	new(settings.Common).Declare(&common)
	new(Config).declare(&all)
	declareProcess(&all, new(slog.Level))
	declareExport(&export)

	isMirror := func(name string) bool { return strings.HasPrefix(name, "mirror") || name == "archive-identity" }
	isReplica := func(name string) bool { return !isMirror(name) && common.Lookup(name) == nil }
	isAny := func(string) bool { return true }
	const page = "../docs/reference/flags.md"
	reference.Section(t, page, "common flags", flagTable(&common, isAny))
	reference.Section(t, page, "replica flags", flagTable(&all, isReplica))
	reference.Section(t, page, "mirror flags", flagTable(&all, isMirror))
	reference.Section(t, page, "export flags", flagTable(&export, isAny))

	guard := newFileGuard()
	guard.refused.WithLabelValues("clients") // a vector without a series is not gathered
	process := prometheus.NewRegistry()
	process.MustRegister(guard.refused, newMirrorTarget("", new(archive.Journal)))
	reference.Section(t, "../docs/reference/metrics.md", "server metrics", metricTable(t, process))
	reference.Section(t, "../docs/reference/metrics.md", "mirror metrics",
		metricTable(t, newMirrorMetrics("", func() *mirror.Status { return new(mirror.Status) })))
}

func flagTable(flags *flag.FlagSet, include func(name string) bool) string {
	var rows [][]string
	flags.VisitAll(func(f *flag.Flag) {
		if !include(f.Name) {
			return
		}
		value, usage := flag.UnquoteUsage(f)
		if !slices.Contains([]string{"", "false", "0s"}, f.DefValue) {
			usage += " (default " + f.DefValue + ")"
		}
		rows = append(rows, []string{"`" + strings.TrimSpace("-"+f.Name+" "+value) + "`", usage})
	})
	return reference.Table([]string{"Flag", "Meaning"}, rows)
}

func metricTable(t *testing.T, registry *prometheus.Registry) string {
	families, err := registry.Gather()
	if err != nil {
		t.Fatal(err)
	}
	var rows [][]string
	for _, f := range families {
		rows = append(rows, []string{"`" + f.GetName() + "`", strings.ToLower(f.GetType().String()), f.GetHelp()})
	}
	return reference.Table([]string{"Prometheus metric", "Type", "Description"}, rows)
}
