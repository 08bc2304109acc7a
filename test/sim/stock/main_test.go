package stock

import (
	"os"
	"testing"

	"github.com/understudy-rpc/understudy/internal/testutil/kitdefault"
)

func TestMain(m *testing.M) {
	kitdefault.WithoutContextValues = true
	os.Exit(m.Run())
}
