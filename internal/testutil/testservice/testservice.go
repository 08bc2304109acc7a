// Package testservice builds gRPC service descriptors from functions, so that tests need no
// generated code.
//
//	var desc = testservice.Describe("test.Counter",
//		testservice.Unary("Add", counter.add),
//		testservice.Unary("Get", counter.get).ReadOnly())
//
// Here counter is the interface or concrete type of the service implementation.
package testservice

import (
	"cmp"
	"context"

	"google.golang.org/grpc"
	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/reflect/protodesc"
	"google.golang.org/protobuf/reflect/protoreflect"
	"google.golang.org/protobuf/reflect/protoregistry"
	"google.golang.org/protobuf/types/descriptorpb"

	pb "github.com/understudy-rpc/understudy/proto/understudy/v1"
)

// A Method describes a unary or streaming method.
type Method struct {
	name     string
	in, out  protoreflect.MessageDescriptor
	options  *descriptorpb.MethodOptions          // if set, Describe registers a proto descriptor
	describe func(service string) grpc.MethodDesc // nil for a streaming method
	stream   grpc.StreamDesc
}

// Streaming returns a method that streams from the client, the server or both. In and Out are used
// only for the descriptor.
func Streaming[S any, In, Out proto.Message](
	name string, client, server bool, do func(S, grpc.ServerStream) error,
) Method {
	var in In
	var out Out
	options := new(descriptorpb.MethodOptions)
	proto.SetExtension(options, pb.E_Ordered, true) // unless ReadOnly replaces it
	return Method{
		options: options,
		name:    name, in: in.ProtoReflect().Descriptor(), out: out.ProtoReflect().Descriptor(),
		stream: grpc.StreamDesc{StreamName: name, ClientStreams: client, ServerStreams: server,
			Handler: func(srv any, stream grpc.ServerStream) error { return do(srv.(S), stream) }},
	}
}

// Unary returns a unary method with the handler do.
func Unary[S any, In, Out proto.Message](name string, do func(S, context.Context, In) (Out, error)) Method {
	var in In
	var out Out
	fresh := in.ProtoReflect().Type()
	return Method{
		name: name, in: fresh.Descriptor(), out: out.ProtoReflect().Descriptor(),
		describe: func(service string) grpc.MethodDesc {
			info := grpc.UnaryServerInfo{FullMethod: "/" + service + "/" + name}
			return grpc.MethodDesc{MethodName: name, Handler: func(
				srv any, ctx context.Context, dec func(any) error, i grpc.UnaryServerInterceptor,
			) (any, error) {
				in := fresh.New().Interface()
				if err := dec(in); err != nil {
					return nil, err
				}
				handle := func(ctx context.Context, req any) (any, error) {
					out, err := do(srv.(S), ctx, req.(In))
					if err != nil {
						return nil, err
					}
					return out, nil
				}
				if i == nil {
					return handle(ctx, in)
				}
				info := info
				info.Server = srv
				return i(ctx, in, &info, handle)
			}}
		},
	}
}

// ReadOnly returns m with the idempotency level NO_SIDE_EFFECTS.
func (m Method) ReadOnly() Method {
	m.options = &descriptorpb.MethodOptions{IdempotencyLevel: descriptorpb.MethodOptions_NO_SIDE_EFFECTS.Enum()}
	return m
}

// Idempotent returns m with the idempotency level IDEMPOTENT.
func (m Method) Idempotent() Method {
	m.options = &descriptorpb.MethodOptions{IdempotencyLevel: descriptorpb.MethodOptions_IDEMPOTENT.Enum()}
	return m
}

// OneWay returns m with the one_way option set.
func (m Method) OneWay() Method {
	m.options = &descriptorpb.MethodOptions{}
	proto.SetExtension(m.options, pb.E_OneWay, true)
	return m
}

// Internal returns m with the options one_way and internal set.
func (m Method) Internal() Method {
	m = m.OneWay()
	proto.SetExtension(m.options, pb.E_Internal, true)
	return m
}

// Key returns m with the option key. Call it after ReadOnly or OneWay.
func (m Method) Key(option string) Method {
	m.options = proto.CloneOf(cmp.Or(m.options, new(descriptorpb.MethodOptions)))
	proto.SetExtension(m.options, pb.E_Key, option)
	return m
}

// Describe returns a service descriptor. If any method has options, it also registers the proto
// descriptor globally, and must then be called only once for that service.
func Describe(service string, methods ...Method) grpc.ServiceDesc {
	desc := grpc.ServiceDesc{ServiceName: service, HandlerType: (*any)(nil)}
	options := false
	for _, m := range methods {
		if m.describe != nil {
			desc.Methods = append(desc.Methods, m.describe(service))
		} else {
			desc.Streams = append(desc.Streams, m.stream)
		}
		options = options || m.options != nil
	}
	if options {
		register(protoreflect.FullName(service), methods)
	}
	return desc
}

// register panics when the service is registered already.
func register(service protoreflect.FullName, methods []Method) {
	file := &descriptorpb.FileDescriptorProto{
		Name: proto.String(string(service) + ".proto"), Package: proto.String(string(service.Parent())),
		Syntax: proto.String("proto3"),
	}
	described := &descriptorpb.ServiceDescriptorProto{Name: proto.String(string(service.Name()))}
	imported := map[string]bool{}
	for _, m := range methods {
		for _, message := range []protoreflect.MessageDescriptor{m.in, m.out} {
			if path := message.ParentFile().Path(); !imported[path] {
				imported[path] = true
				file.Dependency = append(file.Dependency, path)
			}
		}
		described.Method = append(described.Method, &descriptorpb.MethodDescriptorProto{
			Name:            proto.String(m.name),
			InputType:       proto.String("." + string(m.in.FullName())),
			OutputType:      proto.String("." + string(m.out.FullName())),
			ClientStreaming: &m.stream.ClientStreams, ServerStreaming: &m.stream.ServerStreams,
			Options: m.options,
		})
	}
	file.Service = append(file.Service, described)
	registered, err := protodesc.NewFile(file, protoregistry.GlobalFiles)
	if err == nil {
		err = protoregistry.GlobalFiles.RegisterFile(registered)
	}
	if err != nil {
		panic(err)
	}
}

// UnaryOnly returns a registrar that omits streaming methods, which would have to be declared.
func UnaryOnly(r grpc.ServiceRegistrar) grpc.ServiceRegistrar { return unaryOnly{r} }

type unaryOnly struct{ grpc.ServiceRegistrar }

func (r unaryOnly) RegisterService(desc *grpc.ServiceDesc, impl any) {
	d := *desc
	d.Streams = nil
	r.ServiceRegistrar.RegisterService(&d, impl)
}

// Streams returns the full names of a service's streaming methods.
func Streams(desc *grpc.ServiceDesc) (names []string) {
	for _, s := range desc.Streams {
		names = append(names, "/"+desc.ServiceName+"/"+s.StreamName)
	}
	return names
}
