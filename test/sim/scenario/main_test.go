package scenario

import (
	"os"
	"testing"
	"time"

	"github.com/understudy-rpc/understudy/internal/testutil/fakeload"
	"github.com/understudy-rpc/understudy/internal/testutil/hang"
	"github.com/understudy-rpc/understudy/internal/testutil/kitdefault"
	"github.com/understudy-rpc/understudy/understudytest"
)

// Scenarios count messages and time failovers, so a primary measures its load unless a test selects
// a mode.
func TestMain(m *testing.M) {
	fakeload.Default = fakeload.Selected
	kitdefault.WithoutContextValues = true
	os.Exit(hang.Run(m))
}

// forEachLoad runs test with the default load, and with one that changes the primary's mode about
// once per call.
func forEachLoad(t *testing.T, test func(t *testing.T, mode understudytest.Option)) {
	t.Run("default", func(t *testing.T) {
		test(t, understudytest.Load(fakeload.Default))
	})
	t.Run("flapping", func(t *testing.T) {
		test(t, understudytest.Load(fakeload.Flapping(700*time.Microsecond)))
	})
}
