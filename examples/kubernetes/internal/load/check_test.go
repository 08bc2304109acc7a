package main

import (
	"strings"
	"testing"
)

func TestCheck(t *testing.T) {
	const steps, first = "0 install\n100 rollouts\n", "1 5 go a 1 OK\n"
	for _, test := range []struct {
		name, history, want string
		ok                  bool
	}{
		{"no fault", first + "2 5 go a 2 OK\n2 5 stock b 1 OK\n", "calls=3 failed=0 lost=0 duplicated=0", true},
		{"no calls", "", "calls=0", false},
		{"repeated count", first + "2 5 go a 1 OK\n", "failed=0 lost=1 duplicated=0", false},
		{"skipped count", first + "2 5 go a 3 OK\n", "failed=0 lost=0 duplicated=1", false},
		{"executed failure", first + "2 5 go a 0 Unknown\n3 5 go a 3 OK\n", "failed=1 lost=0 duplicated=0", false},
		{"slow installation", "1 1001 go a 1 OK\n", "go_pause_ms=1001", true},
		{"slow rollout", "100 1001 stock a 1 OK\n", "rollout_pause_ms=1001", false},
	} {
		var out strings.Builder
		ok, err := check(&out, steps, test.history)
		if err != nil || ok != test.ok || !strings.Contains(out.String(), test.want) {
			t.Errorf("%s: check = %v, %v; want %v and %q in:\n%s", test.name, ok, err, test.ok, test.want, &out)
		}
	}
}
