package scenario

import (
	"os"
	"testing"

	"github.com/understudy-rpc/understudy/internal/testutil/hang"
)

func TestMain(m *testing.M) { os.Exit(hang.Run(m)) }
