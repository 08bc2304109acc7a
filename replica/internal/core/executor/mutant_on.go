//go:build mutants

package executor

import "github.com/understudy-rpc/understudy/orderstate"

func disabled(r rule) bool { return string(r) == orderstate.Without }
