package transport

import (
	"testing"

	"github.com/understudy-rpc/understudy/internal/client"
	"github.com/understudy-rpc/understudy/transport/internal/route"
)

// Nested reads and nested writes use two clients, which share their connections but count their
// requests for new ones separately.
func TestEachClientCanReplaceASharedConnection(t *testing.T) {
	published := 0
	p := &addressPublisher{publish: func(all []route.Address) error {
		published = all[0].Generation
		return nil
	}}
	reads := new(client.Client)
	writes := new(client.Client)

	for _, step := range []struct {
		name       string
		cl         *client.Client
		generation int
		replaces   bool
	}{
		{"the first client starts", writes, 0, false},
		{"it reconnects often in a partition", writes, 30, true},
		{"the second client starts", reads, 0, false},
		{"it asks for its first new connection", reads, 1, true},
		{"the first client publishes for another reason", writes, 30, false},
		{"the second client does so too", reads, 1, false},
	} {
		before := published
		addrs := map[string]client.Address{"a": {Name: "a", Addr: "a:1", Generation: step.generation}}
		if err := p.update(homeID, step.cl, addrs); err != nil {
			t.Fatal(err)
		}
		if replaces := published != before; replaces != step.replaces {
			t.Errorf("%s: the connection is replaced: %v, want %v", step.name, replaces, step.replaces)
		}
	}
}
