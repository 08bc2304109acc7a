package slot

import (
	"errors"
	"testing"
)

func TestScanMustCoverItsScope(t *testing.T) {
	t.Parallel()
	var some Set
	some.Add(7)
	whole := &Share{Set: *All()}
	part := &Share{Set: some}
	unsettled := &Share{Set: some, Unsettled: true}
	for _, c := range []struct {
		name  string
		share *Share
		scope Scope
		want  error
	}{
		{"unsharded", nil, "", nil},
		{"unsharded and listed", nil, NewScope("g", All()), nil},
		{"unsharded, listed as a shard", nil, NewScope("g", &some), errOutdated},
		{"only shard", whole, "", nil},
		{"grown since it was listed", whole, NewScope("g", &some), errOutdated},
		{"one of several", part, "", errPartial},
		{"drained", new(Share), "", errPartial},
		{"named", part, "g", nil},
		{"listed", part, NewScope("g", &some), nil},
		{"shrunk since it was listed", part, NewScope("g", All()), errOutdated},
		{"malformed digest", part, "g/", errOutdated},
		{"unsettled", unsettled, "", errUnsettled},
		{"unsettled and named", unsettled, "g", errUnsettled},
		{"unsettled in a listed slot", unsettled, NewScope("g", All()), errUnsettled},
		{"unsettled in another group's slot", unsettled, NewScope("g", &some), nil},
	} {
		if got := c.share.CheckScan(c.scope); !errors.Is(got, c.want) {
			t.Errorf("%s: got %v, want %v", c.name, got, c.want)
		}
	}
}
