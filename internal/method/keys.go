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

	"github.com/understudy-rpc/understudy/internal/format"
	"github.com/understudy-rpc/understudy/internal/tables"
)

// MaxKeys is the maximum number of distinct keys of a call.
const MaxKeys = format.MaxKeys

// SplitKey splits the comma-separated value of a key option.
func SplitKey(option string) []string { return strings.Split(strings.ReplaceAll(option, " ", ""), ",") }

// pathSuffix follows a string field or a metadata entry whose value is a path, and thus already a
// key. Any other value is one name.
const pathSuffix = "..."

// fieldPath leads from a request through nested messages to a key field. Any field may be repeated.
type fieldPath []protoreflect.FieldDescriptor

func (p fieldPath) isRepeated() bool {
	return slices.ContainsFunc(p, protoreflect.FieldDescriptor.IsList)
}

// keyField is a field that a key option names.
type keyField struct {
	fieldPath
	isPath bool // see pathSuffix
}

// keyOf returns the key for a value of f.
func (f keyField) keyOf(v protoreflect.Value) string {
	if text, ok := v.Interface().(string); ok {
		return stringKey(text, f.isPath)
	}
	return tables.Key(v.Interface())
}

func stringKey(value string, isPath bool) string {
	if isPath && value != "" { // an empty path must make a joined key invalid too
		return value
	}
	return tables.NameKey(value)
}

// keyFields is one element of a key option: a field, or several that are joined as in "seller/id".
type keyFields []keyField

func (o *Options) resolveKey(desc protoreflect.MethodDescriptor, stream *grpc.StreamDesc) error {
	switch {
	case !o.IsKeyed():
		return nil
	case stream != nil && stream.ClientStreams:
		if len(o.Key) != 1 || o.MetadataEntry() == "" {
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
		return errors.New("an ordered stream can have at most one key")
	}
	f := o.fields[0][0].fieldPath[0]
	if !o.IsMultiKey() && len(o.fields[0]) == 1 && f.Kind() == protoreflect.StringKind && f.ContainingOneof() == nil {
		o.plain = f.Number()
	}
	return nil
}

// MetadataEntry returns the name of the entry that holds the key of a keyed client-streaming
// method.
func (o *Options) MetadataEntry() string { return strings.TrimSuffix(o.Key[0], pathSuffix) }

// IsMultiKey reports whether a call can have several keys.
func (o *Options) IsMultiKey() bool {
	if len(o.fields) == 1 {
		return o.fields[0][0].isRepeated()
	}
	return len(o.fields) > 1
}

func parseFields(request protoreflect.MessageDescriptor, joined string) (keyFields, error) {
	var fields keyFields
	for part := range strings.SplitSeq(joined, "/") {
		dotted, isPath := strings.CutSuffix(part, pathSuffix)
		path, err := parsePath(request, dotted)
		switch {
		case err != nil:
			return nil, err
		case part != joined && path.isRepeated():
			return nil, fmt.Errorf("field %q is repeated, so it cannot be a segment of the key %q", dotted, joined)
		case isPath && path[len(path)-1].Kind() != protoreflect.StringKind:
			return nil, fmt.Errorf("field %q is not a string, so it cannot hold a path", dotted)
		}
		fields = append(fields, keyField{path, isPath})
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
// from its request. tables.Key formats all fields but paths. Errors have the code InvalidArgument.
func (o *Options) Keys(request []byte) ([]string, error) {
	if o.request == nil {
		return nil, nil
	}
	if value, ok := scanKey(request, o.plain); ok {
		key := stringKey(value, o.fields[0][0].isPath)
		if tables.CheckKey(key) == nil {
			return []string{key}, nil
		}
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

// scanKey returns the value of a top-level string field, if it can be a key, without decoding the
// other fields. As in proto.Unmarshal, the last occurrence counts.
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
	if len(value) == 0 || len(value) > tables.MaxKey || !utf8.Valid(value) {
		return "", false
	}
	return string(value), true
}

// MetadataKeys is like Keys for a client-streaming method, whose only key is in its metadata.
func (o *Options) MetadataKeys(md metadata.MD) ([]string, error) {
	if !o.IsKeyed() {
		return nil, nil
	}
	values := md.Get(o.MetadataEntry())
	if len(values) != 1 {
		return nil, invalidKey(fmt.Errorf("the call's metadata has %d values, want 1", len(values)), o.Key...)
	}
	key := stringKey(values[0], strings.HasSuffix(o.Key[0], pathSuffix))
	if err := tables.CheckKey(key); err != nil {
		return nil, invalidKey(err, o.Key...)
	}
	return []string{key}, nil
}

func invalidKey(err error, fields ...string) error {
	names := strings.ReplaceAll(strings.Join(fields, ","), pathSuffix, "")
	return status.Errorf(codes.InvalidArgument, "understudy: invalid key in %q: %v", names, err)
}

// keySet is a sorted set of valid keys.
type keySet []string

// addFields adds the keys that fields select in request.
func (s *keySet) addFields(request protoreflect.Value, fields keyFields) error {
	if len(fields) == 1 {
		return s.collect(request, fields[0], fields[0].fieldPath)
	}
	parts := make([]string, len(fields))
	for i, f := range fields {
		v := request
		for _, field := range f.fieldPath {
			v = v.Message().Get(field)
		}
		parts[i] = f.keyOf(v)
	}
	return s.add(strings.Join(parts, "/"))
}

// collect adds the keys of f in v. rest is the part of f's path that leads there from v.
func (s *keySet) collect(v protoreflect.Value, f keyField, rest fieldPath) error {
	if len(rest) == 0 {
		return s.add(f.keyOf(v))
	}
	v = v.Message().Get(rest[0])
	if !rest[0].IsList() {
		return s.collect(v, f, rest[1:])
	}
	for i := range v.List().Len() {
		if err := s.collect(v.List().Get(i), f, rest[1:]); err != nil {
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
