//go:build earlier

package node

import "github.com/understudy-rpc/understudy/replica"

func newestOptions() []replica.Option { return nil }
