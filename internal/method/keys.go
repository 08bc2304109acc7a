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

// templateSeparator separates a string field from its tables.Template, which extends to the end of
// the option's element.
const templateSeparator = ":"

// firstMessage is an element of the key option of a client-streaming method. It means that the
// other element names fields of the first message, and not a metadata entry.
const firstMessage = "@first_message"

// FirstMessageEntry is the metadata entry in which a client or an entry replica sends the key that
// it has found in a stream's first message. The log stores it like any key that is metadata.
const FirstMessageEntry = "understudy-key-bin"

// ErrNoFirstMessage fails a stream that was closed before the message that holds its key.
var ErrNoFirstMessage = status.Error(codes.InvalidArgument,
	"understudy: the stream's key is in its first message, but the client has closed it without one")

// IsFromFirstMessage reports whether a key option takes a stream's key from its first message.
func IsFromFirstMessage(key []string) bool { return slices.Contains(key, firstMessage) }

// fieldPath leads from a request through nested messages to a key field. Any field may be repeated.
type fieldPath []protoreflect.FieldDescriptor

func (p fieldPath) isRepeated() bool {
	return slices.ContainsFunc(p, protoreflect.FieldDescriptor.IsList)
}

// keyField is a field that a key option names.
type keyField struct {
	fieldPath
	isPath   bool             // see pathSuffix
	template *tables.Template // nil unless the field holds a resource name
}

// errNoMatch is frozen, because replicas compare the replies that contain it.
var errNoMatch = errors.New("the field does not match the template")

// keyOf returns the key for a value of f.
func (f keyField) keyOf(v protoreflect.Value) (string, error) {
	if text, ok := v.Interface().(string); ok {
		return f.keyOfString(text)
	}
	return tables.Key(v.Interface()), nil
}

func (f keyField) keyOfString(value string) (string, error) {
	if f.template == nil {
		return stringKey(value, f.isPath), nil
	}

	key, ok := f.template.Key(value)
	if !ok {
		return "", errNoMatch
	}
	return key, nil
}

func stringKey(value string, isPath bool) string {
	if isPath && value != "" { // an empty path must make a joined key invalid too
		return value
	}
	return tables.NameKey(value)
}

// keyFields is one element of a key option: a field, or several that are joined as in "seller/id".
type keyFields []keyField

// resolveKey validates the key option, and prepares o to extract keys. desc is nil if the program
// lacks the method's descriptor, and stream is nil for a unary method.
func (o *Options) resolveKey(desc protoreflect.MethodDescriptor, stream *grpc.StreamDesc) error {
	clientStreams := stream != nil && stream.ClientStreams
	switch {
	case !o.IsKeyed():
		return nil
	case o.HasKeyInFirstMessage() && !clientStreams:
		return fmt.Errorf("%s is only for client-streaming methods", firstMessage)
	case clientStreams && !o.HasKeyInFirstMessage():
		// The option names an entry of the call's metadata, so the descriptor is not needed.
		return o.resolveMetadataEntry()
	case desc == nil:
		return errors.New("the method's protobuf descriptor is not linked into the program")
	}

	// A descriptor that was loaded at run time has no generated Go type.
	request, err := protoregistry.GlobalTypes.FindMessageByName(desc.Input().FullName())
	if err != nil {
		request = dynamicpb.NewMessageType(desc.Input())
	}
	if err := o.resolveFields(request); err != nil {
		return err
	}

	// A stream that may write is ordered: every replica runs its handler. The executor groups those
	// handlers by a single key, which each of their turns locks.
	isOrderedStream := stream != nil && !o.ReadOnly
	if isOrderedStream && o.IsMultiKey() {
		return errors.New("an ordered stream can have at most one key")
	}
	return nil
}

func (o *Options) resolveMetadataEntry() error {
	// No entry has these characters in its name, so every call would fail.
	resemblesField := strings.ContainsAny(o.Key[0], "@{")
	if len(o.Key) != 1 || o.MetadataEntry() == "" || resemblesField {
		return fmt.Errorf("a client-streaming method must name exactly one metadata entry, or %s and one field",
			firstMessage)
	}

	o.Key[0] = strings.ToLower(o.Key[0])
	return nil
}

// resolveFields prepares o to extract keys from messages of the given type.
//
// Each element of the key option names the fields of one key: "seller/item.id" joins two. The
// marker firstMessage is no key; it means that a stream's first message has the fields.
func (o *Options) resolveFields(request protoreflect.MessageType) error {
	o.request = request
	o.elements = slices.DeleteFunc(slices.Clone(o.Key), func(element string) bool { return element == firstMessage })
	for _, element := range o.elements {
		fields, err := parseFields(request.Descriptor(), element)
		if err != nil {
			return err
		}
		o.fields = append(o.fields, fields)
	}

	// The client copies the key of a stream's first message into a metadata entry with one value.
	hasOneKey := len(o.fields) == 1 && !o.IsMultiKey()
	if o.HasKeyInFirstMessage() && !hasOneKey {
		return fmt.Errorf("%s needs exactly one key, whose field is not repeated", firstMessage)
	}

	// The usual key is one top-level string, which scanKey finds without decoding the request. That
	// would be wrong in a oneof, where a later member clears the field.
	f := o.fields[0][0].fieldPath[0] // the top-level field with which the first key begins
	isOnlyField := !o.IsMultiKey() && len(o.fields[0]) == 1
	if isOnlyField && f.Kind() == protoreflect.StringKind && f.ContainingOneof() == nil {
		o.plain = f.Number()
	}
	return nil
}

// MetadataEntry returns the name of the entry that holds the key of a keyed client-streaming
// method.
func (o *Options) MetadataEntry() string {
	if o.HasKeyInFirstMessage() {
		return FirstMessageEntry
	}
	return strings.TrimSuffix(o.Key[0], pathSuffix)
}

// HasKeyInFirstMessage reports whether the caller must pass the first message of a stream to Keys,
// and send the result in MetadataEntry.
func (o *Options) HasKeyInFirstMessage() bool { return IsFromFirstMessage(o.Key) }

// FirstMessageKey returns the key that the option key selects in the first message of a stream.
// encoded is the encoding of first, whose type is used unless the method's descriptor is linked
// into the program. Errors are statuses.
func FirstMessageKey(fullMethod string, key []string, first proto.Message, encoded []byte) (string, error) {
	o := &Options{Key: key}
	var err error
	if desc := descriptor(fullMethod); desc != nil || first == nil {
		err = o.resolveKey(desc, &grpc.StreamDesc{ClientStreams: true})
	} else {
		err = o.resolveFields(first.ProtoReflect().Type())
	}
	if err != nil {
		return "", status.Errorf(codes.FailedPrecondition, "understudy: find the key of %s: %v", fullMethod, err)
	}

	keys, err := o.Keys(encoded)
	if err != nil {
		return "", err
	}
	return keys[0], nil
}

// IsMultiKey reports whether a call can have several keys.
func (o *Options) IsMultiKey() bool {
	if len(o.fields) == 1 {
		return o.fields[0][0].isRepeated()
	}
	return len(o.fields) > 1
}

// parseFields parses one element of a key option. "seller/item.id" joins two fields, each as one
// segment of the key. "path..." names a string that holds a path of several segments.
// "name:projects/{project}/**" applies a template, which extracts the part in braces from the
// field.
func parseFields(request protoreflect.MessageDescriptor, element string) (keyFields, error) {
	// Remove the template first, because its slashes do not join fields.
	joined, template, hasTemplate := strings.Cut(element, templateSeparator)

	var fields keyFields
	for part := range strings.SplitSeq(joined, "/") {
		isSegment := part != joined // the element joins several fields, each with one value
		dotted, isPath := strings.CutSuffix(part, pathSuffix)
		path, err := parsePath(request, dotted)
		switch {
		case err != nil:
			return nil, err
		case isSegment && path.isRepeated():
			return nil, fmt.Errorf("field %q is repeated, so it cannot be a segment of the key %q", dotted, joined)
		case isPath && path[len(path)-1].Kind() != protoreflect.StringKind:
			return nil, fmt.Errorf("field %q is not a string, so it cannot hold a path", dotted)
		}
		fields = append(fields, keyField{fieldPath: path, isPath: isPath})
	}

	if hasTemplate {
		if err := fields[len(fields)-1].setTemplate(template); err != nil {
			return nil, fmt.Errorf("invalid template in %q: %w", element, err)
		}
	}
	return fields, nil
}

func (f *keyField) setTemplate(text string) error {
	if f.isPath || f.fieldPath[len(f.fieldPath)-1].Kind() != protoreflect.StringKind {
		return fmt.Errorf("it must follow a string field without the suffix %q", pathSuffix)
	}

	template, err := tables.ParseTemplate(text)
	f.template = &template
	return err
}

// parsePath resolves a name such as "item.id" to a field whose type can be a key.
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
			break // a map has the kind of a message, and is rejected below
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
// from its request. It formats each field like tables.Key, unless the field holds a whole path.
// Errors have the code InvalidArgument.
func (o *Options) Keys(request []byte) ([]string, error) {
	if o.request == nil {
		return nil, nil
	}

	// If the key is one top-level string, o.plain is its field number, and the request need not be
	// decoded. An invalid key falls through, so that every error comes from the code below.
	if value, ok := scanKey(request, o.plain); ok {
		key, err := o.fields[0][0].keyOfString(value)
		if err == nil && tables.CheckKey(key) == nil {
			return []string{key}, nil
		}
	}

	// Decoding the whole request guarantees that the handler sees the same values, even if the
	// encoding repeats a field or sets several members of a oneof.
	m := o.request.New()
	if proto.Unmarshal(request, m.Interface()) != nil {
		return nil, invalidKey(fmt.Errorf("the request is not a valid %s", m.Descriptor().FullName()), o.elements...)
	}

	var keys keySet
	for i, fields := range o.fields {
		if err := keys.addFields(protoreflect.ValueOfMessage(m), fields); err != nil {
			return nil, invalidKey(err, o.elements[i])
		}
	}

	// Repeated fields may all be empty. Without keys, the call would lock and access all rows.
	if len(keys) == 0 {
		return nil, invalidKey(errors.New("the request has no key"), o.elements...)
	}
	return keys, nil
}

// scanKey returns the value of a top-level string field, if it can be a key, without decoding the
// other fields. As in proto.Unmarshal, the last occurrence counts. If field is 0 or the request is
// malformed, ok is false.
func scanKey(request []byte, field protoreflect.FieldNumber) (key string, ok bool) {
	var value []byte
	for field != 0 && len(request) > 0 {
		number, kind, size := protowire.ConsumeField(request)
		if size < 0 {
			return "", false
		}

		// proto.Unmarshal treats an occurrence with another wire type as an unknown field.
		if number == field && kind == protowire.BytesType {
			_, _, tag := protowire.ConsumeTag(request)
			value, _ = protowire.ConsumeBytes(request[tag:])
		}
		request = request[size:]
	}

	// Leave these to the full decoding, which applies the field's default and its rules for UTF-8.
	// An oversized value is not worth copying.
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

	isPath := o.HasKeyInFirstMessage() || strings.HasSuffix(o.Key[0], pathSuffix)
	key := stringKey(values[0], isPath)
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
		part, err := f.keyOf(v)
		if err != nil {
			return err
		}
		parts[i] = part
	}
	return s.add(strings.Join(parts, "/"))
}

// collect adds the keys of f in v. rest is the part of f's path that leads there from v.
func (s *keySet) collect(v protoreflect.Value, f keyField, rest fieldPath) error {
	if len(rest) == 0 {
		key, err := f.keyOf(v)
		if err != nil {
			return err
		}
		return s.add(key)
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
