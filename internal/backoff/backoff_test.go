package backoff

import "testing"

func TestBackoffDoublesUpToMax(t *testing.T) {
	t.Parallel()
	p := Exponential{Base: 10, Max: 100}
	for range 2 {
		for _, want := range []float64{10, 20, 40, 80, 100, 100} {
			if got := float64(p.Next()); got < 0.8*want-1 || got > 1.2*want {
				t.Errorf("Next = %v, want about %v", got, want)
			}
		}
		p.Reset()
	}
}
