package scenario

import (
	"os"
	"testing"

	"github.com/understudy-rpc/understudy/internal/testutil/fakeload"
	"github.com/understudy-rpc/understudy/internal/testutil/hang"
)

// Scenarios count messages and time failovers, so a primary measures its load unless a test selects
// a mode.
func TestMain(m *testing.M) {
	fakeload.Default = fakeload.Selected
	os.Exit(hang.Run(m))
}
