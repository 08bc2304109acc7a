package mirror

import (
	"fmt"
	"strings"
	"testing"
	"time"

	"google.golang.org/protobuf/encoding/prototext"
	"google.golang.org/protobuf/reflect/protodesc"
	"google.golang.org/protobuf/reflect/protoreflect"
	"google.golang.org/protobuf/types/descriptorpb"
	"google.golang.org/protobuf/types/dynamicpb"
)

func TestSchemaCoversNestedTypes(t *testing.T) {
	t.Parallel()
	const original = `name: "row.proto" syntax: "proto3"
		enum_type {name: "State" value {name: "OPEN" number: 0}}
		message_type {name: "Row" field {name: "child" number: 1 type_name: ".Child"}}
		message_type {name: "Child"
			field {name: "parent" number: 1 type_name: ".Row"}
			field {name: "state" number: 2 type_name: ".State"}}`
	hash := func(text string) string {
		file := new(descriptorpb.FileDescriptorProto)
		check(t, prototext.Unmarshal([]byte(text), file))
		described, err := protodesc.NewFile(file, nil)
		check(t, err)

		rowType := dynamicpb.NewMessageType(described.Messages().Get(0))
		s, err := newSchema(map[string]protoreflect.MessageType{"a": rowType, "b": rowType}, options{})
		check(t, err)
		return s.hash
	}

	want := hash(original)
	if got := hash(strings.Replace(original, "row.proto", "moved.proto", 1)); got != want {
		t.Errorf("the same types have the schemas %s and %s", got, want)
	}
	for from, to := range map[string]string{
		"OPEN": "ACTIVE", "state": "status", "number: 2": "number: 3", `type_name: ".State"`: "type: TYPE_INT32",
		"proto3": "proto2",
	} {
		if hash(strings.Replace(original, from, to, 1)) == want {
			t.Errorf("replacing %s with %s does not change the schema", from, to)
		}
	}
}

func TestExcludedTableIsFilledOnceItIsIncluded(t *testing.T) {
	inBubble(t, func(t *testing.T) {
		w := newWorld(t, 1)
		run := func(opts ...Option) {
			w.add(3) // the rewrite must precede these changes
			time.Sleep(settle)
			w.start(opts...).stop()
		}
		run()

		run(ExcludeHistory("counts"))
		w.expect(0)
		w.expectHistory(3, 1)

		run(ExcludeTables("counts"))
		if len(w.sink.rows) > 0 {
			t.Errorf("the sink has the excluded rows %v", w.sink.rows)
		}

		run()
		run()
		w.expect(0)
		w.expectHistory(9, 3)
	})
}

func TestUnknownExcludedTablePreventsTheStart(t *testing.T) {
	inBubble(t, func(t *testing.T) {
		w := newWorld(t, 1)
		for _, option := range []Option{ExcludeTables("count"), ExcludeHistory("count")} {
			if err := <-w.start(option).done; !strings.Contains(fmt.Sprint(err), "it has counts, events") {
				t.Errorf("got %v", err)
			}
		}
	})
}

func TestSinkCanRequestARewrite(t *testing.T) {
	inBubble(t, func(t *testing.T) {
		w := newWorld(t, 1)
		w.start()
		w.add(3)
		w.expect(0)

		request := func() {
			w.sink.position.Schema = ""
			clear(w.sink.rows)
		}
		w.sink.inspect(request)
		w.expect(0)
		w.expectHistory(3, 1)

		// During a commit, the mirror's state is already ahead of the sink.
		w.sink.inspect(func() {
			w.sink.fault = func(bool) error {
				request()
				w.sink.fault = nil
				return errUnavailable
			}
		})
		w.add(3)
		w.expect(0)
		w.expectHistory(6, 2)
	})
}
