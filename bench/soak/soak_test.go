package main

import (
	"io"
	"strings"
	"testing"
	"time"

	"gonum.org/v1/plot/plotter"
)

// Sustained growth fails the soak test, but fluctuation within a cycle does not.
func TestSoakDetectsMemoryGrowth(t *testing.T) {
	t.Parallel()
	curve := func(of func(minutes float64) float64) (c plotter.XYs) {
		for x := 0.0; x < 9; x += 0.1 {
			c = append(c, plotter.XY{X: x, Y: of(x)})
		}
		return c
	}
	steady := curve(func(x float64) float64 { return 60 + 40*(x-float64(int(x))) })
	for _, tt := range []struct {
		label string
		b     plotter.XYs
		want  string
	}{
		{"steady", steady, ""},
		{"grows in the first cycle", curve(func(x float64) float64 { return 100 * min(x, 1) }), ""},
		{"grows", curve(func(x float64) float64 { return 60 + 5*x }), "b: mean memory grew from 75 to 95"},
		{"over the limit", curve(func(float64) float64 { return soakMaxMiB + 1 }), "257 MiB, want at most 256"},
	} {
		s := soak{length: 9 * time.Minute, replicas: []*soakReplica{
			{name: "a", curve: steady}, {name: "b", curve: tt.b}, {name: "c", curve: steady}, {name: "d"}}}
		err := s.evaluate(io.Discard)
		if (err != nil) != (tt.want != "") || err != nil && !strings.Contains(err.Error(), tt.want) {
			t.Errorf("%s: evaluate = %v, want error %q", tt.label, err, tt.want)
		}
	}
}

func TestEmptyCgroupUsesNoMemory(t *testing.T) {
	t.Parallel()
	c, err := newCgroup("understudy-test-"+strings.ReplaceAll(t.Name(), "/", "-"), 64<<20)
	if err != nil {
		t.Skip(err)
	}
	defer c.remove()
	if n, err := c.memory(); n != 0 || err != nil {
		t.Errorf("memory() = %d, %v; want 0, nil", n, err)
	}
}
