package stock

import "testing"

func TestCheckDetectsEachViolation(t *testing.T) {
	t.Parallel()
	a := Reply{Number: 1, Text: "a"}
	b := Reply{Number: 2, Text: "b"}
	valid := func() history {
		return history{
			log: []string{"a", "b"}, acknowledged: []Reply{b, a}, jobs: []Reply{b, a}, hasWorkers: true,
			feeds: [][]feedRecord{{{number: 1, text: "a"}, {number: 2, text: "b"}}},
		}
	}
	if err := valid().check(); err != nil {
		t.Fatal(err)
	}

	for name, violate := range map[string]func(*history){
		"a lost write":     func(h *history) { h.acknowledged[0].Number = 3 },
		"a replaced write": func(h *history) { h.acknowledged[0].Text = "c" },
		"a repeated write": func(h *history) { *h = history{log: []string{"a", "b", "a"}} },
		"a gap":            func(h *history) { h.feeds[0] = h.feeds[0][1:] },
		"a missing end":    func(h *history) { h.feeds[0] = h.feeds[0][:1] },
		"a repeated entry": func(h *history) { h.feeds[0] = append(h.feeds[0], h.feeds[0][1]) },
		"a lost job":       func(h *history) { h.jobs = h.jobs[1:] },
		"a repeated job":   func(h *history) { h.jobs = append(h.jobs, a) },
	} {
		h := valid()
		violate(&h)
		if h.check() == nil {
			t.Errorf("the check accepts %s", name)
		}
	}
}
