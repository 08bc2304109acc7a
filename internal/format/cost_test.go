package format

import "testing"

func TestCostOfAShortTTLIsFrozen(t *testing.T) {
	for size, want := range map[int]int{0: 66, 52: 132, 484: 672, 1000: 1252} {
		if got := ShortTTLCost(size); got != want {
			t.Errorf("a TTL with an ID of %d bytes costs %d, want %d; another cost needs a new protocol",
				size, got, want)
		}
	}
}

func TestCostsAreFrozen(t *testing.T) {
	for size, want := range map[int][3]int{
		0:    {16, 176, 224},
		52:   {80, 292, 340},
		511:  {653, 1324, 1372},
		512:  {656, 1328, 1376},
		8000: {9080, 9752, 9800},
	} {
		if got := [3]int{RowCost(size), TimerCost(size), OutboxCost(size)}; got != want {
			t.Errorf("a row, a timer and a one-way call of %d bytes cost %v, want %v; other costs need a new protocol",
				size, got, want)
		}
	}
}
