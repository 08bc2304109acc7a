package ledger

import (
	"fmt"
	"testing"
	"testing/synctest"

	"google.golang.org/grpc"

	"github.com/understudy-rpc/understudy/replica"
	"github.com/understudy-rpc/understudy/understudytest"
)

// The handlers must resume on each joiner, because every original replica is replaced.
func TestChatMembersReceiveAllLinesAcrossRestarts(t *testing.T) {
	for _, hasTables := range []bool{false, true} {
		synctest.Test(t, func(t *testing.T) {
			var opts []understudytest.Option
			if hasTables {
				_, keys := new(Service).UseTables()
				opts = append(opts, understudytest.Tables(allTables()...), understudytest.ReplicaOptions(keys...))
			}
			c := understudytest.New(t, 3, func(s grpc.ServiceRegistrar) replica.Snapshotter {
				svc := &Service{tables: hasTables}
				svc.Register(s)
				return svc
			}, opts...)
			client := NewClient(c.Dial("client"))
			var members []Chat
			for n := range uint64(4) {
				chat, err := client.Chat(t.Context())
				if err != nil {
					t.Fatal(err)
				}
				members = append(members, chat)
				want := Line{Position: n + 1, After: n, Entry: Entry{fmt.Sprint("member", n), 1}}
				if err := chat.Send(want.Entry, ""); err != nil {
					t.Fatal(err)
				}
				primary := c.Primary()
				c.Kill(primary)
				c.Primary()
				c.Start(primary)
				c.AwaitInSync(3)
				for i, m := range members {
					if got, err := m.Recv(); got != want || err != nil {
						t.Fatalf("tables = %v: member %d received %v, %v; want %v", hasTables, i, got, err, want)
					}
				}
			}
		})
	}
}
