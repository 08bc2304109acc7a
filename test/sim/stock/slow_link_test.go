package stock

import (
	"fmt"
	"slices"
	"strconv"
	"strings"
	"testing"

	"github.com/understudy-rpc/understudy/understudytest"
	"github.com/understudy-rpc/understudy/understudytest/simnet"
)

// The entry replica forwards each principal's large request on a separate connection. Three of them
// get the documented rate on a link of 1 Mbit/s.
func TestThreePrincipalsShareASlowLink(t *testing.T) {
	run(t, func(t *testing.T) {
		c := newLedgers(t)
		limitPeers(c, simnet.Mbit)

		outcomes := addForEachPrincipal(c, 1, 3, 64<<10)
		slices.Sort(outcomes)
		expect(t, strings.Join(outcomes, " "), "1 2 3")
	})
}

// More connections get less than that rate, so they count as dead, and calls fail. The retries must
// find each acknowledged call, and repeat none.
func TestTooManyPrincipalsOnASlowLinkLoseNothing(t *testing.T) {
	for _, tc := range []struct{ principals, size int }{{10, 256 << 10}, {32, 64 << 10}} {
		t.Run(fmt.Sprint(tc.principals), func(t *testing.T) {
			run(t, func(t *testing.T) {
				c := newLedgers(t)
				limitPeers(c, simnet.Mbit)
				first := addForEachPrincipal(c, 1, tc.principals, tc.size)
				if !slices.ContainsFunc(first, isFailure) {
					t.Error("no call has failed; delete the limit from package traffic")
				}

				limitPeers(c, 0)
				retried := addForEachPrincipal(c, 0, tc.principals, tc.size)
				for i := range retried {
					hasChanged := !isFailure(first[i]) && retried[i] != first[i]
					if hasChanged || isFailure(retried[i]) {
						t.Errorf("principal %d: got %s, and %s from the retry", i, first[i], retried[i])
					}
				}

				count := call(c.DialStock("reader", []int{0}), "Count", "")
				expect(t, count, fmt.Sprint(tc.principals, "//"))
			})
		})
	}
}

// limitPeers sets the bandwidth from each replica to each other one. 0 removes the limit.
func limitPeers(c *understudytest.Cluster, bitsPerSecond int) {
	for from := range 3 {
		for _, to := range []int{(from + 1) % 3, (from + 2) % 3} {
			link := simnet.Link{From: fmt.Sprint("replica", from), To: fmt.Sprint("replica", to)}
			c.Network().SetBandwidth(link, bitsPerSecond)
		}
	}
}

// addForEachPrincipal makes concurrent calls of Add at the replica entry, each with an idempotency
// key and a request of size bytes. It returns their outcomes, by principal.
func addForEachPrincipal(c *understudytest.Cluster, entry, principals, size int) []string {
	conn := c.DialStock(fmt.Sprint("client", entry), []int{entry})
	request := strings.Repeat("x", size)

	var calls []<-chan string
	for i := range principals {
		calls = append(calls, async(func() string {
			return call(conn, "Add", request, key, "k", "user", fmt.Sprint("user", i))
		}))
	}

	var outcomes []string
	for _, result := range calls {
		outcomes = append(outcomes, <-result)
	}
	return outcomes
}

// isFailure reports whether the outcome of Add is a status code, and not a number of lines.
func isFailure(outcome string) bool {
	_, err := strconv.Atoi(outcome)
	return err != nil
}
