package server

import (
	"fmt"
	"slices"

	"google.golang.org/grpc"
	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/reflect/protoreflect"
	"google.golang.org/protobuf/reflect/protoregistry"

	"github.com/understudy-rpc/understudy/internal/wire"
	pb "github.com/understudy-rpc/understudy/proto/understudy/v1"
	"github.com/understudy-rpc/understudy/replica/internal/executor"
)

// Registrar returns a registrar that registers replicated services on gs.
func (s *Server) Registrar(gs grpc.ServiceRegistrar) grpc.ServiceRegistrar {
	g := &registrar{server: s, s: gs}
	registered := g.registered()
	_, connected := registered[pb.Connection_ServiceDesc.ServiceName]
	g.taken = connected && !s.connected
	// Registering in Serve could be too late: gRPC exits if the server already serves a listener.
	if !connected && (registered != nil || !s.connected) {
		gs.RegisterService(&pb.Connection_ServiceDesc, s)
		s.connected = true
	}
	return g
}

type registrar struct {
	server *Server
	s      grpc.ServiceRegistrar

	taken bool // the gRPC server belongs to another replica
}

// RegisterService implements grpc.ServiceRegistrar.
func (g *registrar) RegisterService(desc *grpc.ServiceDesc, impl any) {
	if !g.checkService(desc.ServiceName) {
		return
	}
	d := *desc
	d.Methods = slices.Clone(desc.Methods)
	inTurn := executor.ChainInterceptors(g.server.config.ReplicatedUnary)
	for i := range d.Methods {
		name := "/" + desc.ServiceName + "/" + desc.Methods[i].MethodName
		m := executor.NewMethod(name, impl, desc.Methods[i].Handler, inTurn)
		if !wire.ValidMethod(name) {
			g.server.setRegisterErr(fmt.Errorf(
				"replica: cannot replicate method %q: its name is not UTF-8 or exceeds %d bytes", name,
				wire.MaxMethod,
			))
		}
		d.Methods[i].Handler = g.server.wrap(m)
		g.server.app.Register(m)
	}
	d.Streams = slices.Clone(desc.Streams)
	for i := range d.Streams {
		name := "/" + desc.ServiceName + "/" + desc.Streams[i].StreamName
		g.server.app.Register(executor.NewStreaming(name, impl, &desc.Streams[i], g.server.config.ReplicatedStream))
		// Always bidirectional, because both sides also send flow-control messages.
		d.Streams[i] = grpc.StreamDesc{StreamName: desc.Streams[i].StreamName, Handler: serveStream,
			ClientStreams: true, ServerStreams: true}
	}
	g.server.services[desc.ServiceName] = true
	if err := checkOptions(desc.ServiceName); err != nil {
		g.server.setRegisterErr(err)
	}
	g.s.RegisterService(&d, impl)
}

// checkService reports whether a service may be registered. If not, it makes Serve return an error,
// where gRPC would exit the process.
func (g *registrar) checkService(service string) bool {
	s := g.server
	s.mu.Lock()
	abort := s.abort
	s.mu.Unlock()
	switch _, twice := g.registered()[service]; {
	case abort != nil:
		abort(fmt.Errorf("replica: service %s was registered after Serve was called; register all services first",
			service))
	case g.taken:
		s.setRegisterErr(
			fmt.Errorf(
				"replica: service %s is registered on a server that serves another replica: each replica needs a "+
					"grpc.Server of its own", service,
			),
		)
	case twice:
		s.setRegisterErr(fmt.Errorf("replica: service %s is registered twice on one server", service))
	default:
		return true
	}
	return false
}

// registered returns the services of the underlying server, or nil if it cannot list them.
func (g *registrar) registered() map[string]grpc.ServiceInfo {
	if s, ok := g.s.(interface {
		GetServiceInfo() map[string]grpc.ServiceInfo
	}); ok {
		return s.GetServiceInfo()
	}
	return nil
}

// checkOptions returns an error if a method has an unsupported or invalid proto option.
func checkOptions(service string) error {
	found, err := protoregistry.GlobalFiles.FindDescriptorByName(protoreflect.FullName(service))
	if err != nil {
		return nil // a service without a registered descriptor has no options either
	}
	sd, ok := found.(protoreflect.ServiceDescriptor)
	if !ok {
		return nil
	}
	for i := range sd.Methods().Len() {
		m := sd.Methods().Get(i)
		if proto.HasExtension(m.Options(), pb.E_Key) {
			return fmt.Errorf("replica: method %s has option %s, which is not supported yet", m.FullName(),
				pb.E_Key.TypeDescriptor().FullName())
		}
		name := "/" + service + "/" + string(m.Name())
		if wire.OneWay(name) && (m.Output().FullName() != "google.protobuf.Empty" || m.IsStreamingClient() ||
			m.IsStreamingServer() || wire.ReadOnly(name)) {
			return fmt.Errorf("replica: method %s has option %s: it must be unary, return google.protobuf.Empty, and "+
				"have side effects", m.FullName(), pb.E_OneWay.TypeDescriptor().FullName())
		}
	}
	return nil
}

func (s *Server) setRegisterErr(err error) {
	if s.registerErr == nil {
		s.registerErr = err
	}
}
