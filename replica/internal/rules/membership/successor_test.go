package membership

import (
	"testing"

	"github.com/understudy-rpc/understudy/orderstate"
)

func TestSuccessorMustBeReachable(t *testing.T) {
	t.Parallel()
	reached := Pings{member("b"): nil}
	for name, tc := range map[string]struct {
		Handover
		attached []string // for each client, the names of its backups
		ok       bool
	}{
		"reachable":                    {Handover{Pings: reached}, []string{"bc", "b"}, true},
		"not pinged":                   {Handover{}, nil, false},
		"a member failed":              {Handover{Pings: Pings{member("b"): {"c"}}}, []string{"bc", ""}, false},
		"a client reaches only c":      {Handover{Pings: reached}, []string{"bc", "bc", "c"}, false},
		"a client reaches no backup":   {Handover{Pings: reached}, []string{"bc", ""}, true},
		"most clients reach no backup": {Handover{Pings: reached}, []string{"bc", "", ""}, false},
		"the primary must leave":       {Handover{MustLeave: true}, []string{""}, true},
	} {
		g := newGroup(t, Floor{}, "b", "c")
		h := tc.Handover
		h.Name = "b"
		for i, backups := range tc.attached {
			o, _, _ := g.order.Open(orderstate.Nonce{byte(i + 1)}, 1, nil, 1)
			h.Clients = append(h.Clients, o.Session)
			for _, backup := range backups {
				g.order.Attach(ID(member(string(backup))), o.Session)
			}
		}
		if _, err := g.Successor(h, g.in.Now); (err == nil) != tc.ok {
			t.Errorf("%s: Successor returned the error %v", name, err)
		}
	}
}
