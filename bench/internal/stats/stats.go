package stats

import (
	"math"
	"math/rand/v2"
	"slices"
	"time"
)

// Quantile returns the nearest-rank q-quantile, or 0 if sorted is empty.
func Quantile(sorted []time.Duration, q float64) time.Duration {
	if len(sorted) == 0 {
		return 0
	}
	i := int(q*float64(len(sorted))+0.999999) - 1
	return sorted[min(max(i, 0), len(sorted)-1)]
}

// Sum returns the sum of values.
func Sum(values []float64) (total float64) {
	for _, v := range values {
		total += v
	}
	return total
}

// Microseconds returns d in microseconds.
func Microseconds(d time.Duration) float64 { return float64(d) / float64(time.Microsecond) }

// Spread returns the median, the minimum and the maximum, or zeros if values is empty.
func Spread(values []float64) (mid, lo, hi float64) {
	if len(values) == 0 {
		return 0, 0, 0
	}
	return Median(values), slices.Min(values), slices.Max(values)
}

// Median returns the median of values, or 0 if there are none.
func Median(values []float64) float64 {
	values = slices.Sorted(slices.Values(values))
	n := len(values)
	if n == 0 {
		return 0
	}
	return (values[(n-1)/2] + values[n/2]) / 2
}

// confidence is the confidence level of the intervals.
const confidence = 0.95

// MinSamples is the smallest sample whose range contains the true median with that confidence.
const MinSamples = 6

// MedianInterval returns a distribution-free confidence interval for the median. The number of
// samples below the true median is binomial, so the interval from the kth smallest to the kth
// largest sample misses it with probability 2*P(fewer than k are below). There must be at least
// MinSamples values.
func MedianInterval(values []float64) (low, high float64) {
	values = slices.Sorted(slices.Values(values))
	n := len(values)
	k := 0
	below := 0.0 // probability that at most k samples are below the median
	for ; ; k++ {
		below += math.Exp(logChoose(n, k) - float64(n)*math.Ln2)
		if 2*below > 1-confidence {
			break
		}
	}
	// k is now the highest 1-based rank that achieves the confidence level.
	return values[k-1], values[n-k]
}

// RatioInterval returns a confidence interval for Sum(values) / Sum(others), whose elements are
// pairs. It resamples the pairs (the percentile bootstrap), with a fixed seed.
func RatioInterval(values, others []float64) (low, high float64) {
	const resamples = 2000
	random := rand.New(rand.NewPCG(1, 1))
	ratios := make([]float64, resamples)
	for i := range ratios {
		var sum, otherSum float64
		for range values {
			pair := random.IntN(len(values))
			sum += values[pair]
			otherSum += others[pair]
		}
		ratios[i] = sum / otherSum
	}
	slices.Sort(ratios)
	tail := int(math.Round(resamples * (1 - confidence) / 2))
	return ratios[tail], ratios[resamples-1-tail]
}

// logChoose returns the natural logarithm of the binomial coefficient C(n, k).
func logChoose(n, k int) float64 {
	g := func(v int) float64 { r, _ := math.Lgamma(float64(v + 1)); return r }
	return g(n) - g(k) - g(n-k)
}
