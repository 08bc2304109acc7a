package tables

import (
	"testing"

	"google.golang.org/protobuf/types/known/wrapperspb"

	"github.com/understudy-rpc/understudy/internal/slot"
	"github.com/understudy-rpc/understudy/internal/wire"
	pb "github.com/understudy-rpc/understudy/proto/understudy/v1"
)

// A shard owns no slot after a restore or a forced recovery, but serves their events again later.
func TestRenumberEventsIncludesSuspendedSlots(t *testing.T) {
	t.Parallel()
	event := wrapperspb.UInt64(1)
	counter := &pb.TopicCounter{Value: 1}
	c, err := Declare(DeclareFunc(func(c *Catalog) error {
		c.AddTopic("t", event.ProtoReflect().Descriptor().Fields().Get(0))
		if err := c.AddTable("t", event.ProtoReflect().Type()); err != nil {
			return err
		}
		return c.AddTable("t"+CounterSuffix, counter.ProtoReflect().Type())
	}))
	if err != nil {
		t.Fatal(err)
	}

	db := New(c)
	tx := db.Begin(wire.Protocol, nil)
	tx.Put("t", EventKey("a", 1), event)
	tx.Put("t"+CounterSuffix, "a", counter)
	if _, err := db.Commit(tx.TakeWrites(), 1); err != nil {
		t.Fatal(err)
	}
	db.SetOwned(new(slot.Share))

	db.RenumberEvents(0, 100)

	if db.Get("t", EventKey("a", 1)) != nil || db.Get("t", EventKey("a", 102)) == nil {
		t.Error("event 1 has not become event 102")
	}
}
