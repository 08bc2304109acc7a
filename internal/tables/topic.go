package tables

import (
	"strings"

	"google.golang.org/protobuf/encoding/protowire"
	"google.golang.org/protobuf/reflect/protoreflect"

	pb "github.com/understudy-rpc/understudy/proto/understudy/v1"
)

const (
	// CounterSuffix turns the name of a topic's table of events into that of its counters.
	CounterSuffix = ".last"
	// EventSeparator has an empty segment, which no key of a topic has. The rows of the key "a"
	// therefore form a range without those of "a/b".
	EventSeparator = "//"
)

// EventKey returns the key of the row that holds an event.
func EventKey(key string, number uint64) string { return key + EventSeparator + Key(number) }

// AddTopic declares that a table holds the events of a topic, which have their numbers in the given
// field.
func (c *Catalog) AddTopic(events string, number protoreflect.FieldDescriptor) {
	if c.topics == nil {
		c.topics = map[string]protoreflect.FieldDescriptor{}
	}
	c.topics[events] = number
}

// HasTopics reports whether the service declares a topic.
func (c *Catalog) HasTopics() bool { return len(c.topics) > 0 }

// IsCounterTable reports whether a table holds the counters of a topic.
func (c *Catalog) IsCounterTable(table string) bool {
	events, hasSuffix := strings.CutSuffix(table, CounterSuffix)
	return hasSuffix && c.topics[events] != nil
}

// IsNumberField reports whether a topic stores the numbers of its events in f.
func (c *Catalog) IsNumberField(f protoreflect.FieldDescriptor) bool {
	for _, number := range c.topics {
		if number.FullName() == f.FullName() {
			return true
		}
	}
	return false
}

var deletedField = new(pb.TopicCounter).ProtoReflect().Descriptor().Fields().ByName("deleted").Number()

// DeletedNumber returns the field Deleted of an encoded pb.TopicCounter, which is 0 unless that is
// a tombstone. It does not allocate.
func DeletedNumber(counter []byte) uint64 {
	field, kind, size := protowire.ConsumeTag(counter)
	if field != deletedField || kind != protowire.VarintType {
		return 0
	}
	number, _ := protowire.ConsumeVarint(counter[size:])
	return number
}

// isTombstone reports whether r marks a deleted key of a topic.
func (c *Catalog) isTombstone(r record) bool {
	return DeletedNumber(r.value) != 0 && c.IsCounterTable(r.row().Table)
}
