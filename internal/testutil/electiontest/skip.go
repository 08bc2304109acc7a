package electiontest

import (
	"errors"
	"slices"
	"testing"

	"github.com/understudy-rpc/understudy/election"
)

// skippedEntries runs without a group, as a replica does while it recovers from a journal.
func skippedEntries(t *testing.T, h *harness) {
	const call, timer = "call-7-0123abcd", "timer-3-0123abcd"
	c := h.Client(t, group)
	views := c.Watch(h.ctx)
	for _, step := range []struct {
		entry string
		skip  bool
		want  []string
	}{
		{timer, true, []string{timer}},
		{call, true, []string{call, timer}},
		{timer, false, []string{call}},
	} {
		for range 2 { // Skip is idempotent
			if err := c.Skip(h.ctx, step.entry, step.skip); err != nil {
				t.Fatal(err)
			}
		}
		for view := range views {
			if slices.Equal(view.Skipped, step.want) {
				break
			}
		}
		if s, err := c.Read(h.ctx); err != nil || !slices.Equal(s.Skipped, step.want) {
			t.Fatalf("Skipped = %q, %v; want %q", s.Skipped, err, step.want)
		}
	}
	if err := c.Skip(h.ctx, "7", true); !errors.As(err, new(*election.InvalidError)) {
		t.Errorf("Skip of a malformed ID = %v, want an InvalidError", err)
	}
}
