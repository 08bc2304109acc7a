package wire

import (
	"strings"
	"sync"
	"unicode/utf8"

	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/reflect/protoreflect"
	"google.golang.org/protobuf/reflect/protoregistry"
	"google.golang.org/protobuf/types/descriptorpb"

	pb "github.com/understudy-rpc/understudy/proto/understudy/v1"
)

// ValidMethod reports whether fullMethod is valid UTF-8 of at most MaxMethod bytes.
func ValidMethod(fullMethod string) bool {
	return len(fullMethod) <= MaxMethod && utf8.ValidString(fullMethod)
}

// methodOptions are the options in a method's descriptor that affect replication.
type methodOptions struct{ readOnly, oneWay bool }

// optionsCache maps full method names to methodOptions.
var optionsCache sync.Map

// ReadOnly reports whether a method has idempotency_level = NO_SIDE_EFFECTS. It returns false if
// the descriptor is not linked into the program, because ordering a call is always safe.
func ReadOnly(fullMethod string) bool { return lookupOptions(fullMethod).readOnly }

// OneWay reports whether a method has the option understudy.v1.one_way. It returns false if the
// descriptor is not linked into the program.
func OneWay(fullMethod string) bool { return lookupOptions(fullMethod).oneWay }

func lookupOptions(fullMethod string) methodOptions {
	if p, ok := optionsCache.Load(fullMethod); ok {
		return p.(methodOptions)
	}
	found, err := protoregistry.GlobalFiles.FindDescriptorByName(
		protoreflect.FullName(strings.ReplaceAll(strings.TrimPrefix(fullMethod, "/"), "/", ".")),
	)
	if err != nil {
		return methodOptions{}
	}
	var p methodOptions
	if m, ok := found.(protoreflect.MethodDescriptor); ok {
		options, ok := m.Options().(*descriptorpb.MethodOptions)
		p.readOnly = ok && options.GetIdempotencyLevel() == descriptorpb.MethodOptions_NO_SIDE_EFFECTS
		p.oneWay = ok && proto.GetExtension(options, pb.E_OneWay).(bool)
	}
	optionsCache.Store(fullMethod, p)
	return p
}

// Messages returns a method's message types. A type that is not linked into the program is nil.
func Messages(fullMethod string) (request, reply protoreflect.MessageType) {
	found, err := protoregistry.GlobalFiles.FindDescriptorByName(
		protoreflect.FullName(strings.ReplaceAll(strings.TrimPrefix(fullMethod, "/"), "/", ".")),
	)
	m, ok := found.(protoreflect.MethodDescriptor)
	if err != nil || !ok {
		return nil, nil
	}
	request, _ = protoregistry.GlobalTypes.FindMessageByName(m.Input().FullName())
	reply, _ = protoregistry.GlobalTypes.FindMessageByName(m.Output().FullName())
	return request, reply
}
