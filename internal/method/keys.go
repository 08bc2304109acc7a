package method

import (
	"errors"
	"fmt"
	"slices"
	"strings"
	"unicode/utf8"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/metadata"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/encoding/protowire"
	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/reflect/protoreflect"
	"google.golang.org/protobuf/reflect/protoregistry"
	"google.golang.org/protobuf/types/dynamicpb"

	"github.com/understudy-rpc/understudy/internal/tables"
)

// MaxKeys is the maximum number of distinct keys of a call.
const MaxKeys = 64

// SplitKey splits the comma-separated value of a key option.
func SplitKey(option string) []string { return strings.Split(strings.ReplaceAll(option, " ", ""), ",") }

// fieldPath leads from a request through nested messages to a key field. Any field may be repeated.
type fieldPath []protoreflect.FieldDescriptor

func (p fieldPath) isRepeated() bool {
	return slices.ContainsFunc(p, protoreflect.FieldDescriptor.IsList)
}

// keyFields is one element of a key option: a field, or several that are joined as in "seller/id".
type keyFields []fieldPath

func (o *Options) resolveKey(desc protoreflect.MethodDescriptor, stream *grpc.StreamDesc) error {
	switch {
	case !o.IsKeyed():
		return nil
	case stream != nil && stream.ClientStreams:
		if len(o.Key) != 1 || o.Key[0] == "" {
			return errors.New("a client-streaming method must name exactly one metadata entry")
		}
		o.Key[0] = strings.ToLower(o.Key[0])
		return nil
	case desc == nil:
		return errors.New("the method's protobuf descriptor is not linked into the program")
	}
	var err error
	if o.request, err = protoregistry.GlobalTypes.FindMessageByName(desc.Input().FullName()); err != nil {
		o.request = dynamicpb.NewMessageType(desc.Input())
	}
	for _, name := range o.Key {
		fields, err := parseFields(o.request.Descriptor(), name)
		if err != nil {
			return err
		}
		o.fields = append(o.fields, fields)
	}
	if stream != nil && !o.ReadOnly && o.IsMultiKey() {
		return errors.New("an ordered stream must have exactly one key")
	}
	if f := o.fields[0][0][0]; !o.IsMultiKey() && len(o.fields[0]) == 1 && f.Kind() == protoreflect.StringKind &&
		f.ContainingOneof() == nil {
		o.plain = f.Number()
	}
	return nil
}

// IsMultiKey reports whether a call can have several keys.
func (o *Options) IsMultiKey() bool {
	return len(o.fields) > 1 || len(o.fields) == 1 && o.fields[0][0].isRepeated()
}

func parseFields(request protoreflect.MessageDescriptor, joined string) (keyFields, error) {
	var fields keyFields
	for dotted := range strings.SplitSeq(joined, "/") {
		path, err := parsePath(request, dotted)
		if err != nil {
			return nil, err
		}
		if dotted != joined && path.isRepeated() {
			return nil, fmt.Errorf("field %q is repeated, so it cannot be a segment of the key %q", dotted, joined)
		}
		fields = append(fields, path)
	}
	return fields, nil
}

func parsePath(request protoreflect.MessageDescriptor, dotted string) (fieldPath, error) {
	var path fieldPath
	message := request
	for name := range strings.SplitSeq(dotted, ".") {
		var field protoreflect.FieldDescriptor
		if message != nil {
			field = message.Fields().ByName(protoreflect.Name(name))
		}
		if field == nil {
			return nil, fmt.Errorf("%s has no field %q", request.FullName(), dotted)
		}
		path = append(path, field)
		message = field.Message()
		if field.IsMap() {
			break
		}
	}
	switch path[len(path)-1].Kind() {
	case protoreflect.MessageKind, protoreflect.GroupKind, protoreflect.BoolKind, protoreflect.EnumKind,
		protoreflect.FloatKind, protoreflect.DoubleKind:
		return nil, fmt.Errorf("field %q is not a string, bytes or an integer", dotted)
	default:
		return path, nil
	}
}

// Keys returns the sorted, distinct keys in an encoded request, or nil if the method takes no keys
// from its request. tables.Key formats integers and bytes. Errors have the code InvalidArgument.
func (o *Options) Keys(request []byte) ([]string, error) {
	if o.request == nil {
		return nil, nil
	}
	if key, ok := scanKey(request, o.plain); ok {
		return []string{key}, nil
	}
	// Decoding the whole request guarantees that the handler sees the same values, even if the
	// encoding repeats a field or sets several members of a oneof.
	m := o.request.New()
	if proto.Unmarshal(request, m.Interface()) != nil {
		return nil, invalidKey(fmt.Errorf("the request is not a valid %s", m.Descriptor().FullName()), o.Key...)
	}
	var keys keySet
	for i, fields := range o.fields {
		if err := keys.addFields(protoreflect.ValueOfMessage(m), fields); err != nil {
			return nil, invalidKey(err, o.Key[i])
		}
	}
	if len(keys) == 0 {
		return nil, invalidKey(errors.New("the request has no key"), o.Key...)
	}
	return keys, nil
}

// scanKey returns a valid key from a top-level string field without decoding the other fields. As
// in proto.Unmarshal, the last occurrence counts.
func scanKey(request []byte, field protoreflect.FieldNumber) (key string, ok bool) {
	var value []byte
	for field != 0 && len(request) > 0 {
		number, kind, size := protowire.ConsumeField(request)
		if size < 0 {
			return "", false
		}
		if number == field && kind == protowire.BytesType {
			_, _, tag := protowire.ConsumeTag(request)
			value, _ = protowire.ConsumeBytes(request[tag:])
		}
		request = request[size:]
	}
	key = string(value)
	return key, key != "" && tables.CheckKey(key) == nil && utf8.ValidString(key)
}

// MetadataKeys is like Keys for a client-streaming method, whose only key is in its metadata.
func (o *Options) MetadataKeys(md metadata.MD) ([]string, error) {
	if !o.IsKeyed() {
		return nil, nil
	}
	values := md.Get(o.Key[0])
	if len(values) != 1 {
		return nil, invalidKey(fmt.Errorf("the call's metadata has %d values, want 1", len(values)), o.Key...)
	}
	if err := tables.CheckKey(values[0]); err != nil {
		return nil, invalidKey(err, o.Key...)
	}
	return slices.Clone(values), nil
}

func invalidKey(err error, fields ...string) error {
	return status.Errorf(codes.InvalidArgument, "understudy: invalid key in %q: %v", strings.Join(fields, ","), err)
}

// keySet is a sorted set of valid keys.
type keySet []string

// addFields adds the keys that fields select in request.
func (s *keySet) addFields(request protoreflect.Value, fields keyFields) error {
	if len(fields) == 1 {
		return s.collect(request, fields[0])
	}
	parts := make([]any, len(fields))
	for i, path := range fields {
		v := request
		for _, field := range path {
			v = v.Message().Get(field)
		}
		parts[i] = v.Interface()
	}
	return s.add(tables.Key(parts...))
}

// collect adds the keys that path selects in v.
func (s *keySet) collect(v protoreflect.Value, path fieldPath) error {
	if len(path) == 0 {
		if key, ok := v.Interface().(string); ok {
			return s.add(key)
		}
		if b, ok := v.Interface().([]byte); ok && len(b) == 0 {
			return s.add("")
		}
		return s.add(tables.Key(v.Interface()))
	}
	v = v.Message().Get(path[0])
	if !path[0].IsList() {
		return s.collect(v, path[1:])
	}
	for i := range v.List().Len() {
		if err := s.collect(v.List().Get(i), path[1:]); err != nil {
			return err
		}
	}
	return nil
}

func (s *keySet) add(key string) error {
	if i, found := slices.BinarySearch(*s, key); !found {
		*s = slices.Insert(*s, i, key)
	}
	if len(*s) > MaxKeys {
		return fmt.Errorf("the request has more than %d keys", MaxKeys)
	}
	return tables.CheckKey(key)
}
