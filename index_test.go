package understudy_test

import (
	"fmt"
	"iter"
	"math"
	"slices"
	"testing"
	"time"

	"google.golang.org/grpc/binarylog/grpc_binarylog_v1"
	"google.golang.org/protobuf/types/known/timestamppb"
	"google.golang.org/protobuf/types/known/wrapperspb"

	"github.com/understudy-rpc/understudy"
	"github.com/understudy-rpc/understudy/understudytest"
)

func wantKeys(t *testing.T, keys iter.Seq[understudy.Path], want string) {
	t.Helper()
	if got := fmt.Sprint(slices.Collect(keys)); got != want {
		t.Errorf("got the keys %s, want %s", got, want)
	}
}

func TestEmptyRowKeyMakesTheBoundInclusive(t *testing.T) {
	t.Parallel()
	scores := understudy.NewTable[*wrapperspb.Int64Value]("scores")
	ascending := understudy.NewIndex(scores, 0, "value")
	descending := understudy.NewIndex(scores, 0, "-value")
	ctx := understudytest.Context(t, scores, ascending, descending)
	for key, score := range map[understudy.Path]int64{"a": -1, "b": 0, "c": 5, "d": 5, "e": 9} {
		scores.Put(ctx, key, wrapperspb.Int64(score))
	}

	wantKeys(t, ascending.ScanKeys(ctx, "", understudy.After(5)), "[e]")
	wantKeys(t, ascending.ScanKeys(ctx, "", understudy.After(5, "")), "[c d e]")
	wantKeys(t, ascending.ScanKeys(ctx, "", understudy.Equal(5), understudy.After("")), "[c d]")

	// Zero is a bound too, so only the zero option selects the first page.
	wantKeys(t, ascending.ScanKeys(ctx, "", understudy.After(0, "")), "[b c d e]")
	wantKeys(t, descending.ScanKeys(ctx, "", understudy.After(0, "")), "[b a]")
	wantKeys(t, descending.ScanKeys(ctx, "", understudy.ScanOption{}), "[e c d b a]")
}

func TestUnsetTimeSortsAs1970(t *testing.T) {
	t.Parallel()
	entries := understudy.NewTable[*grpc_binarylog_v1.GrpcLogEntry]("entries")
	byTime := understudy.NewIndex(entries, 0, "timestamp")
	ctx := understudytest.Context(t, entries, byTime)
	cutoff := time.Date(2020, 1, 1, 0, 0, 0, 0, time.UTC)
	entries.Put(ctx, "unset", new(grpc_binarylog_v1.GrpcLogEntry))
	entries.Put(ctx, "old", &grpc_binarylog_v1.GrpcLogEntry{Timestamp: timestamppb.New(cutoff.Add(-time.Hour))})
	entries.Put(ctx, "new", &grpc_binarylog_v1.GrpcLogEntry{Timestamp: timestamppb.New(cutoff.Add(time.Hour))})

	wantKeys(t, byTime.ScanKeys(ctx, "", understudy.Before(cutoff)), "[unset old]")
	wantKeys(t, byTime.ScanKeys(ctx, "", understudy.After(time.Unix(0, 0)), understudy.Before(cutoff)), "[old]")
}

func TestNaNSortsBelowAllNumbers(t *testing.T) {
	t.Parallel()
	ratios := understudy.NewTable[*wrapperspb.DoubleValue]("ratios")
	byValue := understudy.NewIndex(ratios, 0, "value")
	ctx := understudytest.Context(t, ratios, byValue)
	for key, ratio := range map[understudy.Path]float64{"infinite": math.Inf(-1), "nan": math.NaN(), "zero": 0} {
		ratios.Put(ctx, key, wrapperspb.Double(ratio))
	}

	wantKeys(t, byValue.ScanKeys(ctx, ""), "[nan infinite zero]")
}
