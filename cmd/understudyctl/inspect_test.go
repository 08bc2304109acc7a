package main

import (
	"strings"
	"testing"
)

// inspect must not rank journals of different groups by epoch: epochs restart in a new etcd
// cluster, so an outdated journal can have the highest one.
func TestInspectDoesNotRankDifferentGroups(t *testing.T) {
	var out strings.Builder
	directories{
		{Path: "before", ID: "1", Incarnations: 1, Epoch: 90, LastEntry: 10},
		{Path: "after", ID: "2", Incarnations: 1, Epoch: 3, LastEntry: 500},
	}.table(&out)
	if got := out.String(); strings.Contains(got, "has the newest data") ||
		!strings.Contains(got, "different group IDs") {
		t.Errorf("inspect must refuse to compare different groups, but printed:\n%s", got)
	}
}
