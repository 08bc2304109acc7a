package understudy

import (
	"context"
	"fmt"
	"strconv"
	"strings"
	"sync"

	"google.golang.org/genproto/googleapis/rpc/errdetails"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/reflect/protoreflect"
	"google.golang.org/protobuf/types/known/anypb"
	"google.golang.org/protobuf/types/known/wrapperspb"

	"github.com/understudy-rpc/understudy/internal/tables"
)

// A Topic is a replicated sequence of events for each key. The events of a key are numbered from 1
// without gaps. A subscriber's position is the number of the last event that it has received.
//
// A Topic consists of two tables, and the rules of [Table] apply: it holds no data, is safe for
// concurrent use, and commits or rolls back with the call. One of the call's keys must cover key,
// and the events move with that key between shards. The keys "a" and "a/b" have separate sequences.
// A key must have no empty segment, and at most 1,002 bytes and 62 segments.
//
// Each key that has ever had an event keeps one small row, so that its numbers are never reused.
type Topic[V proto.Message] struct {
	declaration
	events *Table[V]                       // see eventKey
	last   *Table[*wrapperspb.UInt64Value] // the number of each key's newest event
	keep   uint64
	// field is lazy, because a generated package has no descriptors before its init functions run.
	field func() (protoreflect.FieldDescriptor, error)
}

// maxTrimmed is the number of old events that one Append deletes. It bounds the writes of a call
// after a release has lowered keep.
const maxTrimmed = 16

// NewTopic declares a topic that keeps the newest keep events of each key. field names the uint64
// field of V that holds an event's number. The topic's tables are named name and name + ".last".
//
// keep determines what Append deletes, so replicas must agree on it. To change it in a rolling
// upgrade, switch to a second Topic of the same name once a [Migration] has started.
//
// NewTopic panics if keep is not positive, or if [NewTable] rejects one of the names. replica.New
// fails if V has no such field, or if the field is repeated or in a oneof.
func NewTopic[V proto.Message](name, field string, keep int) *Topic[V] {
	if keep < 1 {
		panic(fmt.Sprintf("understudy: NewTopic: keep is %d, want at least 1", keep))
	}
	t := &Topic[V]{events: NewTable[V](name), last: NewTable[*wrapperspb.UInt64Value](name + ".last"),
		keep: uint64(keep)}
	t.field = sync.OnceValues(func() (protoreflect.FieldDescriptor, error) {
		message := t.events.newValue().ProtoReflect().Descriptor()
		f := message.Fields().ByName(protoreflect.Name(field))
		if f == nil || !canHoldNumber(f) {
			return nil, fmt.Errorf("topic %q: %s has no field %q that is a single uint64 outside a oneof",
				name, message.FullName(), field)
		}
		return f, nil
	})
	t.declaration = func(c *tables.Catalog) error {
		if _, err := t.field(); err != nil {
			return err
		}
		return tables.DeclareIn[Declaration](c, t.events, t.last)
	}
	return t
}

func canHoldNumber(f protoreflect.FieldDescriptor) bool {
	if oneof := f.ContainingOneof(); f.IsList() || oneof != nil && !oneof.IsSynthetic() {
		return false
	}
	return f.Kind() == protoreflect.Uint64Kind || f.Kind() == protoreflect.Fixed64Kind
}

// Append sets the number field of v to the next number of key, and stores a copy of v. The oldest
// event of key expires if there are now more than keep. With the option [TTL], v also expires after
// that time.
func (t *Topic[V]) Append(ctx context.Context, key string, v V, opts ...PutOption) {
	field, err := t.field()
	if err != nil {
		t.last.tx(ctx).Fail(status.Errorf(codes.FailedPrecondition, "understudy: %v", err))
		return
	}
	number := t.Last(ctx, key) + 1
	if number > t.keep {
		t.trim(ctx, key, number-t.keep)
	}
	if m := v.ProtoReflect(); m.IsValid() { // Put rejects nil
		m.Set(field, protoreflect.ValueOfUint64(number))
	}
	t.events.Put(ctx, eventKey(key, number), v, opts...)
	t.last.Put(ctx, key, wrapperspb.UInt64(number))
}

// trim deletes the oldest events of key whose numbers are at most end.
func (t *Topic[V]) trim(ctx context.Context, key string, end uint64) {
	var rows []string
	for row := range t.events.tx(ctx).Rows(t.query(key, 1, end)) {
		rows = append(rows, row)
		if len(rows) == maxTrimmed {
			break
		}
	}
	for _, row := range rows {
		t.events.Delete(ctx, row)
	}
}

// Last returns the number of the newest event of key, even if that has expired, or 0 if key has
// never had one. It is the position of a subscriber that starts now.
func (t *Topic[V]) Last(ctx context.Context, key string) uint64 {
	if strings.Contains("/"+key+"/", "//") && key != "" { // Get rejects the empty key
		t.last.tx(ctx).Fail(status.Error(codes.InvalidArgument, "understudy: invalid key: a segment is empty"))
	}
	last, _ := t.last.Get(ctx, key)
	return last.GetValue()
}

// Next returns the event of key that follows the position after, or nil if after is the newest.
// Position 0 selects the oldest event that is kept, or nil if there is none. For other positions
// Next fails like [Topic.At] with the number after+1, so it never skips an event.
func (t *Topic[V]) Next(ctx context.Context, key string, after uint64) (V, error) {
	last := t.Last(ctx, key)
	if after == 0 {
		after = t.firstKept(ctx, key, 0, last) - 1
	}
	return t.next(ctx, key, after, last)
}

// At returns the event of key with the given number, or nil if that is the next number that Append
// will assign. Unlike Next with position 0, At with number 1 reports that the event has expired.
//
// At fails with OutOfRange if the event has expired, or if the number is 0 or lies further in the
// future. The status has a google.rpc.ErrorInfo with the domain "understudy", and the reason
// "EVENTS_EXPIRED" or "POSITION_IN_FUTURE". Its metadata "last" is the result of [Topic.Last].
// "first" is the number of the first kept event after the expired one, or of the oldest kept event
// if the position is in the future; it is last+1 if there is none. A subscriber that accepts the
// loss continues at the position first-1. Different TTLs may have left more gaps after first.
func (t *Topic[V]) At(ctx context.Context, key string, number uint64) (V, error) {
	return t.next(ctx, key, number-1, t.Last(ctx, key)) // 0 wraps around to a position in the future
}

// next returns event after+1 of key, whose newest number is last.
func (t *Topic[V]) next(ctx context.Context, key string, after, last uint64) (none V, _ error) {
	if after == last {
		return none, t.last.tx(ctx).Err()
	}
	if after < last && last-after <= t.keep {
		if v, ok := t.events.Get(ctx, eventKey(key, after+1)); ok {
			return v, nil
		}
	}
	if err := t.last.tx(ctx).Err(); err != nil { // the reads have found nothing because of it
		return none, err
	}
	if after > last {
		return none, outOfRange("POSITION_IN_FUTURE", fmt.Sprintf("position %d is in the future", after),
			t.firstKept(ctx, key, 0, last), last)
	}
	return none, outOfRange("EVENTS_EXPIRED", fmt.Sprintf("events after position %d have expired", after),
		t.firstKept(ctx, key, after, last), last)
}

// firstKept returns the number of the first kept event of key that follows the position after, or
// last+1 if there is none. It ignores the events beyond keep that Append has yet to delete.
func (t *Topic[V]) firstKept(ctx context.Context, key string, after, last uint64) uint64 {
	after = max(after, last-min(last, t.keep))
	for row := range t.events.tx(ctx).Rows(t.query(key, after+1, last)) {
		if number, err := strconv.ParseUint(row[len(key+eventSeparator):], 10, 64); err == nil {
			return number
		}
	}
	return last + 1
}

// query selects the events of key whose numbers are from first to last. Its callers need only the
// keys of the rows, so they avoid Table.Scan, which decodes the values.
func (t *Topic[V]) query(key string, first, last uint64) tables.Query {
	return tables.Query{Table: t.events.name, Key: key,
		After: []any{eventKey(key, first-1)}, Before: []any{eventKey(key, last+1)}}
}

// eventSeparator has an empty segment, which no key of a topic has. The rows of the key "a"
// therefore form a range without those of "a/b".
const eventSeparator = "//"

func eventKey(key string, number uint64) string { return key + eventSeparator + Key(number) }

// outOfRange returns the error that Topic.At describes.
func outOfRange(reason, cause string, first, last uint64) error {
	kept := fmt.Sprintf("the kept range is %d to %d", first, last)
	if first > last {
		kept = fmt.Sprintf("no later event is kept, and the newest number is %d", last)
	}
	info := &errdetails.ErrorInfo{Domain: "understudy", Reason: reason, Metadata: map[string]string{
		"first": strconv.FormatUint(first, 10), "last": strconv.FormatUint(last, 10)}}
	detail := new(anypb.Any)
	_ = anypb.MarshalFrom(detail, info, proto.MarshalOptions{Deterministic: true}) // its strings are ASCII
	s := status.Newf(codes.OutOfRange, "understudy: %s; %s; resume at position %d",
		cause, kept, first-1).Proto()
	s.Details = append(s.Details, detail)
	return status.ErrorProto(s)
}
