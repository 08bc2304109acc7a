package monitoring

import (
	"context"
	"testing"
	"time"

	"github.com/prometheus/prometheus/model/labels"
	"github.com/prometheus/prometheus/promql"
	"github.com/prometheus/prometheus/storage"
	"github.com/prometheus/prometheus/util/annotations"
)

// memQuerier serves series from memory. It avoids the Prometheus TSDB, which takes minutes to
// compile.
type memQuerier struct {
	storage.Querier
	series []promql.Series
}

const scrapeInterval = 10 * time.Second

// loadSeries parses series in promtool notation.
func loadSeries(t *testing.T, described []string) *memQuerier {
	t.Helper()
	d := &memQuerier{Querier: storage.NoopQuerier()}
	for _, s := range described {
		metric, values, err := parse.ParseSeriesDesc(s)
		if err != nil {
			t.Fatal(s, err)
		}
		series := promql.Series{Metric: metric}
		for i, v := range values {
			if v.Omitted {
				continue
			}
			series.Floats = append(series.Floats,
				promql.FPoint{T: int64(i) * scrapeInterval.Milliseconds(), F: v.Value})
		}
		d.series = append(d.series, series)
	}
	return d
}

// Select implements storage.Querier.
func (q *memQuerier) Select(
	_ context.Context, _ bool, _ *storage.SelectHints, by ...*labels.Matcher,
) storage.SeriesSet {
	found := &seriesSet{}
	for _, s := range q.series {
		if matches(s.Metric, by) {
			found.left = append(found.left, s)
		}
	}
	return found
}

type seriesSet struct {
	at   promql.Series
	left []promql.Series
}

// Next implements storage.SeriesSet.
func (s *seriesSet) Next() bool {
	if len(s.left) == 0 {
		return false
	}
	s.at = s.left[0]
	s.left = s.left[1:]
	return true
}

// At implements storage.SeriesSet.
func (s *seriesSet) At() storage.Series { return promql.NewStorageSeries(s.at) }

// Err implements storage.SeriesSet.
func (*seriesSet) Err() error { return nil }

// Warnings implements storage.SeriesSet.
func (*seriesSet) Warnings() annotations.Annotations { return nil }
