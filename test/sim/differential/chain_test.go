package differential

import (
	"fmt"
	"slices"
	"testing"
)

// The generator avoids these scripts, because they depend on the difference readAhead. A group must
// answer them as a plain server does that lacks the replicated link.
func TestReplicatedLinkCannotReplaceTheRejectionOfAMessage(t *testing.T) {
	for _, way := range []Way{Quiet, StockPrimary, StockBackup} {
		for _, link := range []string{maskAllLink, wrapLink} {
			for _, kind := range []Kind{Upload, Bidi} {
				t.Run(fmt.Sprint(way, "/", link, "/", kind), func(t *testing.T) {
					t.Parallel()
					rejected := Call{Kind: kind, Class: Ordered, Copies: 1, Invalid: true,
						Client: []Step{{Op: Send, Count: 1}}, Handler: []Step{{Op: Recv, Count: 1}}}
					withoutLink := Script{Way: way, ServerInterceptors: []string{"validator"}, Calls: []Call{rejected}}
					withLink := withoutLink
					withLink.Replicated = []string{link}

					want := runPlain(t, withoutLink, wide).outcomes[0][0].texts()
					replaced := runPlain(t, withLink, wide).outcomes[0][0].texts()
					if slices.Equal(replaced, want) {
						t.Fatalf("the link does not replace the rejection on a plain server: %q", replaced)
					}

					got := runGroup(t, withLink, logger()).outcomes[0][0].texts()
					if !slices.Equal(got, want) {
						t.Errorf("the client observed %q, want %q", got, want)
					}
				})
			}
		}
	}
}
