//go:build !earlier

package node

import (
	"flag"

	"github.com/understudy-rpc/understudy/replica"
)

var isOrdinary = flag.Bool("ordinary", false, "use ordinary handlers")

// newestOptions returns the selected options that the builds before protocol 4 lack.
func newestOptions() []replica.Option {
	if *isOrdinary {
		return []replica.Option{replica.WithOrdinaryHandlers()}
	}
	return []replica.Option{replica.WithDeterministic()}
}
