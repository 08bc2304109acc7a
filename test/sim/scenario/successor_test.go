package scenario

import (
	"context"
	"strings"
	"testing"
	"time"

	"github.com/understudy-rpc/understudy/understudytest/simnet"
)

// unreachableFrom lists ways in which hosts cannot connect to replica1, which itself stays
// connected to the primary.
var unreachableFrom = map[string]struct {
	hosts []string
	want  string
}{
	"everyone":     {[]string{"replica0", "replica2", "client0"}, "replica0, replica2, 1 of 1 active clients"},
	"primary":      {[]string{"replica0"}, "by replica0"},
	"other backup": {[]string{"replica2"}, "by replica2"},
	"client":       {[]string{"client0"}, "by 1 of 1 active clients"},
}

// refuse makes the hosts' dials to replica1 fail, and checks that it stays in-sync.
func (d drill) refuse(hosts []string) {
	for _, host := range hosts {
		d.Network().Refuse(simnet.Link{From: host, To: "replica1"})
	}
	time.Sleep(2 * time.Second)
	d.AwaitInSync(3)
}

func TestHandoverRefusesUnreachableSuccessor(t *testing.T) {
	for name, tc := range unreachableFrom {
		runDrill(t, 3, func(t *testing.T, d drill) {
			d.refuse(tc.hosts)
			err := d.Replica(0).Handover(t.Context(), "replica1")
			if err == nil || !strings.Contains(err.Error(), tc.want) {
				t.Errorf("%s: Handover = %v, want an error with %q", name, err, tc.want)
			}
			d.wantUndisturbed(100 * time.Millisecond)
		})
	}
}

func TestPrimaryChoosesReachableSuccessor(t *testing.T) {
	for name, tc := range unreachableFrom {
		for how, leave := range map[string]func(context.Context, drill) error{
			"handover": func(ctx context.Context, d drill) error { return d.Replica(0).Handover(ctx, "") },
			"stop":     func(ctx context.Context, d drill) error { return d.Replica(0).Stop(ctx) },
		} {
			runDrill(t, 3, func(t *testing.T, d drill) {
				d.refuse(tc.hosts)
				if err := leave(t.Context(), d); err != nil || d.View().Primary.Name != "replica2" {
					t.Errorf("%s, %s: got %v with primary %v, want replica2", name, how, err, d.View().Primary)
				}
				d.finish()
			})
		}
	}
}

// The stream of a client whose host has died stays open at the primary.
func TestSilentClientBlocksHandoverOnlyBriefly(t *testing.T) {
	runDrill(t, 2, func(t *testing.T, d drill) {
		d.finish()
		d.Network().Refuse(simnet.Link{From: "client0", To: "replica1"})
		time.Sleep(31 * time.Second)
		if err := d.Replica(0).Handover(t.Context(), "replica1"); err != nil {
			t.Error(err)
		}
	})
}
