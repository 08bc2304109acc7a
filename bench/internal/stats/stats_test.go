package stats

import (
	"math/rand/v2"
	"slices"
	"testing"
	"time"
)

func TestMedian(t *testing.T) {
	t.Parallel()
	for _, c := range []struct {
		values []float64
		want   float64
	}{{nil, 0}, {[]float64{7}, 7}, {[]float64{9, 1}, 5}, {[]float64{3, 100, 1}, 3}, {[]float64{4, 1, 3, 2}, 2.5}} {
		if got := Median(c.values); got != c.want {
			t.Errorf("median %v, want %v", got, c.want)
		}
	}
}

// Callers pair two series by index after they have taken the medians. Sorted series would pair the
// fastest trials with each other, and make the interval of their ratios far too narrow.
func TestMediansKeepTheOrderOfTheValues(t *testing.T) {
	t.Parallel()
	want := []float64{6, 2, 5, 1, 4, 3}
	values := slices.Clone(want)

	Median(values)
	MedianInterval(values)
	if !slices.Equal(values, want) {
		t.Errorf("the values are %v, want %v", values, want)
	}
}

func TestQuantile(t *testing.T) {
	t.Parallel()
	var hundred []time.Duration
	for i := range 100 {
		hundred = append(hundred, time.Duration(i+1))
	}
	for _, c := range []struct {
		sorted []time.Duration
		q      float64
		want   time.Duration
	}{{nil, 0.5, 0}, {hundred[:1], 0.99, 1}, {hundred, 0.5, 50}, {hundred, 0.99, 99}, {hundred, 1, 100}, {hundred[:2],
		0.5, 1}, {hundred[:3], 0.99, 3}} {
		if got := Quantile(c.sorted, c.q); got != c.want {
			t.Errorf("quantile %v of %d: %d, want %d", c.q, len(c.sorted), got, c.want)
		}
	}
}

// The expected ranks are from published tables for the sign test.
func TestMedianInterval(t *testing.T) {
	t.Parallel()
	for _, c := range []struct{ n, low, high int }{{6, 1, 6}, {8, 1, 8}, {9, 2, 8}, {20, 6, 15}, {50, 18, 33}} {
		var values []float64
		for i := range c.n {
			values = append(values, float64(i+1))
		}
		rand.Shuffle(c.n, func(i, j int) { values[i], values[j] = values[j], values[i] })
		if low, high := MedianInterval(values); low != float64(c.low) || high != float64(c.high) {
			t.Errorf("n=%d: got ranks %v to %v, want %d to %d", c.n, low, high, c.low, c.high)
		}
	}
}

func TestRatioIntervalKeepsPairsTogether(t *testing.T) {
	t.Parallel()
	others := []float64{1, 10, 100, 1000}
	if low, high := RatioInterval([]float64{2, 20, 200, 2000}, others); low != 2 || high != 2 {
		t.Errorf("got %v to %v for pairs with the ratio 2", low, high)
	}
	if low, high := RatioInterval([]float64{1, 2, 3, 4}, []float64{1, 1, 1, 1}); low >= 2.5 || high <= 2.5 {
		t.Errorf("got %v to %v, want an interval around 2.5", low, high)
	}
}
