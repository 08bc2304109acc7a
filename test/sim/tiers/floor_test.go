package tiers

import (
	"testing"
	"time"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"
)

func TestCalleeBelowItsFloorRefusesANestedCall(t *testing.T) {
	for name, failsOver := range map[string]bool{"open session": false, "new calling primary": true} {
		bubble(t, name, func(t *testing.T) {
			p := newPair(t, 3, dialWith())
			conn := p.front.Dial("client")
			mustCall(t, conn, "AddThere", "a")

			p.back.Kill(1)
			p.back.Kill(2)
			await(t, "a retained member", func() bool { return len(p.back.Replica(0).Status().Retained) > 0 })
			if failsOver {
				p.front.Kill(0)
			}

			_, err := call(t.Context(), conn, "AddThere", "a")
			if status.Code(err) != codes.Unavailable {
				t.Fatalf("the nested call returned %v, want Unavailable", err)
			}
			wantMentions(t, err.Error(), "too few replicas are in-sync")

			// The refused call must not execute once the callee has recovered.
			p.back.Start(1)
			p.back.Start(2)
			p.back.AwaitInSync(3)
			time.Sleep(time.Minute)

			if got := mustCall(t, conn, "AddThere", "a"); got != 2 {
				t.Errorf("the callee has executed %d calls, want 2", got)
			}
		})
	}
}
