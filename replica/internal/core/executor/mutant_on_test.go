//go:build mutants

package executor

import (
	"os"

	"github.com/understudy-rpc/understudy/orderstate"
)

func init() { orderstate.Without = os.Getenv("UNDERSTUDY_WITHOUT") }
