package tables

import (
	"google.golang.org/protobuf/encoding/protowire"
	"google.golang.org/protobuf/reflect/protoreflect"

	pb "github.com/understudy-rpc/understudy/proto/understudy/v1"
)

// AddTopic declares that a table holds the counters of a topic, whose events have their numbers in
// the given field.
func (c *Catalog) AddTopic(counters string, number protoreflect.FieldDescriptor) {
	if c.topics == nil {
		c.topics = map[string]protoreflect.FieldDescriptor{}
	}
	c.topics[counters] = number
}

// HasTopics reports whether the service declares a topic.
func (c *Catalog) HasTopics() bool { return len(c.topics) > 0 }

// IsCounterTable reports whether a table holds the counters of a topic.
func (c *Catalog) IsCounterTable(table string) bool { return c.topics[table] != nil }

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
