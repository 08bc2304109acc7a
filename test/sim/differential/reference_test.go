package differential

import (
	"testing"

	"github.com/understudy-rpc/understudy/internal/testutil/reference"
)

func TestReference(t *testing.T) {
	table := func(heading string, list []Difference) string {
		var rows [][]string
		for _, d := range list {
			rows = append(rows, []string{d.What, d.Why})
		}
		return reference.Table([]string{heading, "Reason"}, rows)
	}

	const page = "../../../docs/reference/grpc-differences.md"
	reference.Section(t, page, "inherent differences", table("Difference", Inherent))
	reference.Section(t, page, "limits", table("Limit", Limits))
}
