package differential

import (
	"fmt"
	"testing"
)

// The generated scripts only sample these combinations.
func TestPluginsOfGRPCWorkOnEveryWayIn(t *testing.T) {
	for _, way := range []Way{Quiet, Busy, StockPrimary, StockBackup, StockBusy} {
		for _, class := range []Class{Ordered, ReadOnly} {
			for _, kind := range []Kind{Unary, Upload, Download, Bidi} {
				t.Run(fmt.Sprint(way, "/", class, kind), func(t *testing.T) {
					t.Parallel()
					allowed := Call{Kind: kind, Class: class, Copies: 3, Interval: tick}
					denied := allowed
					denied.BadToken = true

					for _, isCold := range []bool{false, true} {
						checkJSON(t, Script{Way: way, Cold: isCold, OuterServer: isCold, Telemetry: true,
							ServerInterceptors: []string{authzInterceptor}, Calls: []Call{allowed, denied}}.String())
					}
				})
			}
		}
	}
}
