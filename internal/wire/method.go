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

// ValidMethod says whether a full method name can be part of a message.
func ValidMethod(fullMethod string) bool {
	return len(fullMethod) <= MaxMethod && utf8.ValidString(fullMethod)
}

// promises is what a method's descriptor says of it.
type methodOptions struct{ readOnly, oneWay bool }

// known remembers promises, by full method name.
var optionsCache sync.Map

// ReadOnly says whether a method, by its full name, is declared to have no side effects (option
// idempotency_level = NO_SIDE_EFFECTS). A method whose descriptor isn't linked into this process
// isn't known to be: it is ordered, which is always right.
func ReadOnly(fullMethod string) bool { return lookupOptions(fullMethod).readOnly }

// OneWay says whether a method, by its full name, is declared to be one that nobody waits for
// (option understudy.v1.one_way). Without a descriptor its callers wait.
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

// Messages returns the types of what a method's callers and its handler send; nil where a type
// isn't linked into this process.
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
