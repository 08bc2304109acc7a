package frontend

import (
	"errors"
	"fmt"
	"maps"
	"slices"

	"google.golang.org/grpc"

	"github.com/understudy-rpc/understudy/internal/grpcprobe"
	"github.com/understudy-rpc/understudy/internal/tables"
	"github.com/understudy-rpc/understudy/internal/wire"
	pb "github.com/understudy-rpc/understudy/proto/understudy/v1"
	"github.com/understudy-rpc/understudy/replica/internal/core/executor"
)

// Registrar returns a registrar that registers replicated services on gs.
func (s *Server) Registrar(gs grpc.ServiceRegistrar) grpc.ServiceRegistrar {
	g := &registrar{server: s, s: gs}

	// The library's Connection service carries the sessions. If gs has it although s has never
	// registered it (s.connected), gs is taken by another replica.
	registered := g.registered()
	_, connected := registered[pb.Connection_ServiceDesc.ServiceName]
	g.taken = connected && !s.connected

	// gRPC exits if the Connection service is registered twice. If gs cannot list its services,
	// assume that it wraps the server of an earlier call.
	mayWrapEarlierServer := registered == nil && s.connected
	mayBeConnected := connected || mayWrapEarlierServer

	// Registering in Serve could be too late: gRPC exits if the server already serves a listener.
	if !mayBeConnected {
		gs.RegisterService(&pb.Connection_ServiceDesc, s)
		s.connected = true
		if server, ok := gs.(*grpc.Server); ok {
			grpcprobe.WrapStreamInterceptors(server, s.interceptStream, s.decodeBefore)
		}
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
	if g.server.config.Unreplicated[desc.ServiceName] {
		g.s.RegisterService(desc, impl)
		return
	}

	// Replace the handlers in a copy, because generated code shares desc among all servers.
	d := *desc
	d.Methods = slices.Clone(desc.Methods)
	inTurn := executor.ChainInterceptors(g.server.config.ReplicatedUnary)
	for i := range d.Methods {
		name := "/" + desc.ServiceName + "/" + desc.Methods[i].MethodName
		m := executor.NewMethod(name, impl, desc.Methods[i].Handler, inTurn)
		if !wire.ValidMethod(name) {
			g.server.addRegisterErr(fmt.Errorf(
				"replica: cannot replicate method %q: its name is not UTF-8 or exceeds %d bytes", name,
				wire.MaxMethod,
			))
		}
		d.Methods[i].Handler = g.server.wrap(m)
		g.server.register(m, nil)
	}

	d.Streams = slices.Clone(desc.Streams)
	for i := range d.Streams {
		name := "/" + desc.ServiceName + "/" + desc.Streams[i].StreamName
		stream := &desc.Streams[i]
		g.server.register(executor.NewStreaming(name, impl, stream, g.server.config.ReplicatedStream), stream)
		// Always bidirectional, because both sides also send flow-control messages.
		d.Streams[i] = grpc.StreamDesc{StreamName: stream.StreamName,
			Handler:       g.server.streamHandler(g.server.app.Method(name)),
			ClientStreams: true, ServerStreams: true}
	}

	g.server.services[desc.ServiceName] = true
	g.server.registrars = append(g.server.registrars, g.s)
	g.s.RegisterService(&d, impl)
}

// Env implements the lookup of replica.NewEnv.
func (g *registrar) Env() *executor.Env { return g.server.app.Env }

// Catalog implements the lookup of replica.RegisterTimers.
func (g *registrar) Catalog() *tables.Catalog { return g.server.app.Catalog() }

// HasTables implements the lookup of replica.RegisterTimers.
func (g *registrar) HasTables() bool { return g.server.app.HasTables() }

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
		s.addRegisterErr(
			fmt.Errorf(
				"replica: service %s is registered on a server that serves another replica: each replica needs a "+
					"grpc.Server of its own", service,
			),
		)
	case twice:
		s.addRegisterErr(fmt.Errorf("replica: service %s is registered twice on one server", service))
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

// register resolves the options of m and adds it to the application. stream is nil if m is unary.
func (s *Server) register(m *executor.Method, stream *grpc.StreamDesc) {
	var err error
	if m.Options, err = s.config.Methods.Resolve(m.Name, stream); err == nil {
		err = s.checkSupported(m)
	}

	// The key of a client-streaming call is in its metadata. Backups see only the log, so make
	// clients copy that entry into the logged opening message.
	if err == nil && m.Ordered && m.ClientStreams && m.IsKeyed() {
		err = s.config.AddMetadata(m.MetadataEntry())
	}
	if err != nil {
		s.addRegisterErr(fmt.Errorf("replica: invalid options for method %s: %w", m.Name, err))
	}

	// replica.LogReplay is for existing services. Their streaming handlers often block in ways that
	// an ordered one must not, which tempts users to declare one read-only although it writes.
	if m.ReadOnly && m.ClientStreams && s.app.HasReplayLog() {
		s.log.Warn("client-streaming method is declared read-only; a failover loses any change that it makes",
			"method", m.Name)
	}
	s.app.Register(m)
}

// EmbeddedKeys is like Config.EmbeddedKeys, but includes the keys of streaming methods. It is
// constant after CloseRegistration.
func (s *Server) EmbeddedKeys() []string { return s.config.EmbeddedKeys() }

var errUndeclaredStream = errors.New("a streaming method must be declared read-only or ordered. " +
	"If it does not change the replicated state, use replica.WithReadOnly or idempotency_level = NO_SIDE_EFFECTS: " +
	"only the primary runs it, and it may block on anything. " +
	"Otherwise use replica.WithOrdered or the option understudy.v1.ordered: every replica runs it, and it stalls " +
	"the group if it blocks anywhere but in Recv, Send or understudy.Wait")

// checkSupported returns an error if this replica cannot execute a method with m's options.
func (s *Server) checkSupported(m *executor.Method) error {
	// Neither default is safe for a stream. As read-only, its writes would not be replicated. As
	// ordered, a handler that blocks on a channel would stall the group.
	isStreaming := m.ClientStreams || m.ServerStreams
	isDeclared := m.Ordered || m.ReadOnly
	if isStreaming && !isDeclared {
		return errUndeclaredStream
	}

	// Calls with different keys run concurrently, and only tables confine each call to its keys.
	if m.IsKeyed() && !s.app.HasTables() {
		return errors.New("keys (option understudy.v1.key) require tables")
	}

	// Backups do not run a primary-only handler, so they need a way to apply its writes.
	if m.PrimaryOnly && !s.app.HasTables() && !m.AppliesWrites() {
		return errors.New("primary-only methods require tables, or a service that implements replica.WriteApplier")
	}
	return nil
}

// checkDeclarations returns an error if an option names an unknown method or service, or if one
// name is declared both deterministic and primary-only.
func (s *Server) checkDeclarations() error {
	var errs []error
	for _, name := range slices.Sorted(maps.Keys(s.config.Methods)) {
		if s.app.Method(name) == nil && !s.services[name] {
			errs = append(errs,
				fmt.Errorf("replica: an option names %q, which is not a replicated method or service", name))
		}
	}

	// Exempt has the names given to replica.WithDeterministic. Tasks are among the timers.
	for _, name := range s.app.Ordinary.Exempt {
		if s.app.Method(name) == nil && !s.services[name] && s.app.Catalog().Timers[name] == nil {
			errs = append(errs, fmt.Errorf(
				"replica: WithDeterministic names %q, which is not a replicated method, service, timer or task", name))
		}

		// A name that is both deterministic and primary-only would silently be primary-only, and so
		// could not make a writing nested call. It is no conflict if a deterministic service has
		// single primary-only methods. m.PrimaryOnly covers a method, and s.config.Methods a whole
		// service.
		m := s.app.Method(name)
		isPrimaryOnlyMethod := m != nil && m.PrimaryOnly
		if isPrimaryOnlyMethod || s.config.Methods[name].PrimaryOnly {
			errs = append(errs, fmt.Errorf("replica: WithDeterministic names %q, which is also declared "+
				"primary-only, by WithPrimaryOnly or its .proto file; remove one of the two", name))
		}
	}
	return errors.Join(errs...)
}

func (s *Server) addRegisterErr(err error) {
	s.registerErrs = append(s.registerErrs, err)
}
