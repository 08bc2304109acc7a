package workload

import (
	"testing"
	"time"
)

func TestUploadLagWeighsEachEntry(t *testing.T) {
	t.Parallel()
	var samples []uploadSample
	// 90 entries take two seconds, and the next 10 take four.
	for second, c := range []struct{ ordered, uploaded uint64 }{
		{0, 0}, {90, 0}, {100, 90}, {100, 90}, {100, 90}, {200, 100},
	} {
		s := uploadSample{at: time.Unix(int64(second), 0)}
		s.Ordered = c.ordered
		s.Archive.Uploaded = c.uploaded
		samples = append(samples, s)
	}

	for quantile, want := range map[float64]float64{0.5: 2, 0.99: 4} {
		if got := lagInIntervals(samples, quantile); got != want {
			t.Errorf("quantile %v = %v intervals, want %v", quantile, got, want)
		}
	}
}
