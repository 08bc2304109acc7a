// Package peerauth authenticates and authorizes the traffic of the peer port, in both directions.
//
// The TLS handshake gives the other end of a connection an identity, and the identity has a role
// (identity.go). A replica dials only replicas. Its peer port checks the caller's role when an
// RPC's headers arrive, before gRPC looks up the method, so no service or handler can skip the
// check. A connection ends when its certificate expires or its role changes (credentials.go). A
// replica learns how its own credentials authenticate from a handshake with itself (self.go).
package peerauth

import (
	"context"
	"crypto/x509"
	"fmt"
	"log/slog"
	"strings"
	"sync/atomic"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/credentials"
	"google.golang.org/grpc/credentials/insecure"
	"google.golang.org/grpc/peer"
	"google.golang.org/grpc/status"
	"google.golang.org/grpc/tap"
	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/reflect/protoreflect"

	"github.com/understudy-rpc/understudy/internal/clock"
	"github.com/understudy-rpc/understudy/internal/logs"
	pb "github.com/understudy-rpc/understudy/proto/understudy/v1"
)

// Config holds the options of package replica that concern the peer port.
type Config struct {
	Client, Server credentials.TransportCredentials // nil for plaintext
	RoleOf         func(*x509.Certificate) Role     // nil for RoleFromUnit
	Insecure       bool                             // see replica.WithInsecurePeers
}

// A Guard applies a Config. It is safe for concurrent use.
type Guard struct {
	config Config
	log    *logs.Logger
	clock  clock.Clock

	open atomic.Bool              // identities without a role count as replicas; set by Check
	own  atomic.Pointer[validity] // of this replica's certificates; nil if unknown

	problem atomic.Pointer[string] // the error of Monitor's latest check; nil if there was none
}

// New returns a Guard, which denies identities without a role unless Check finds otherwise.
func New(c Config, log *logs.Logger, clock clock.Clock) *Guard {
	if c.Server == nil {
		c.Client = insecure.NewCredentials()
		c.Server = insecure.NewCredentials()
	}
	if c.RoleOf == nil {
		c.RoleOf = RoleFromUnit
	}
	return &Guard{config: c, log: log, clock: clock}
}

// DialCredentials returns the credentials for connections to other replicas.
func (g *Guard) DialCredentials() credentials.TransportCredentials {
	return guardedCredentials{g.config.Client, g}
}

// ServerOptions returns the options that protect the gRPC server of the peer port.
func (g *Guard) ServerOptions() []grpc.ServerOption {
	return []grpc.ServerOption{
		grpc.Creds(guardedCredentials{g.config.Server, g}), grpc.InTapHandle(g.authorize),
		grpc.UnaryInterceptor(g.auditUnary), grpc.StreamInterceptor(g.auditStream),
	}
}

// requiredRole returns the least role that may call a method, which need not exist.
func requiredRole(method string) Role {
	switch {
	case method == pb.Admin_Status_FullMethodName:
		return Observer
	case strings.HasPrefix(method, "/"+pb.Admin_ServiceDesc.ServiceName+"/"):
		return Operator
	}
	return Replica
}

// authorize is a tap.ServerInHandle. It runs in the connection's reader, so it must not block.
func (g *Guard) authorize(ctx context.Context, info *tap.Info) (context.Context, error) {
	caller := callerOf(ctx)
	method := info.FullMethodName
	required := requiredRole(method)
	if !caller.role.includes(required) {
		log := g.limitedLog(caller)
		log.RateLimited(g.clock(), slog.LevelWarn, "denied a call on the peer port", caller.logArgs(method)...)
		return ctx, status.Errorf(codes.PermissionDenied, "understudy: this call requires the role %s, but %s",
			required, caller.describe())
	}
	if required == Operator { // not for Status, which dashboards poll
		g.audit(caller, "admin call started", caller.logArgs(method))
	}
	return ctx, nil
}

// auditUnary is a grpc.UnaryServerInterceptor that logs the request and outcome of an admin call.
func (g *Guard) auditUnary(
	ctx context.Context, req any, info *grpc.UnaryServerInfo, next grpc.UnaryHandler,
) (any, error) {
	resp, err := next(ctx, req)
	if requiredRole(info.FullMethod) == Operator {
		g.auditOutcome(ctx, info.FullMethod, err, "request", summarize(req.(proto.Message)))
	}
	return resp, err
}

// summarize formats a request without its nested messages, which may hold user data or tokens.
func summarize(req proto.Message) string {
	m := proto.Clone(req).ProtoReflect()
	m.SetUnknown(nil)
	m.Range(func(field protoreflect.FieldDescriptor, _ protoreflect.Value) bool {
		if field.Message() != nil {
			m.Clear(field)
		}
		return true
	})
	return logs.Truncate(fmt.Sprint(m.Interface()))
}

// auditStream is a grpc.StreamServerInterceptor that logs the outcome of an admin call, and its
// request if it has only one. It omits the messages of a client stream, which contain the state.
func (g *Guard) auditStream(srv any, ss grpc.ServerStream, info *grpc.StreamServerInfo, next grpc.StreamHandler) error {
	if requiredRole(info.FullMethod) != Operator {
		return next(srv, ss)
	}
	audited := &auditedStream{ServerStream: ss}
	if !info.IsClientStream {
		ss = audited
	}
	err := next(srv, ss)
	g.auditOutcome(ss.Context(), info.FullMethod, err, audited.logArgs...)
	return err
}

// auditedStream records the request of a server-streaming call.
type auditedStream struct {
	grpc.ServerStream
	logArgs []any // nil until the request has arrived
}

// RecvMsg implements grpc.ServerStream.
func (s *auditedStream) RecvMsg(req any) error {
	err := s.ServerStream.RecvMsg(req)
	if err == nil {
		s.logArgs = []any{"request", summarize(req.(proto.Message))}
	}
	return err
}

func (g *Guard) auditOutcome(ctx context.Context, method string, err error, args ...any) {
	caller := callerOf(ctx)
	args = append(append(caller.logArgs(method), args...), "code", status.Code(err).String())
	if err != nil {
		args = append(args, "err", logs.Truncate(status.Convert(err).Message()))
	}
	g.audit(caller, "admin call ended", args)
}

// audit logs an admin call that was allowed. Only the records of anonymous callers are limited.
func (g *Guard) audit(caller identity, msg string, args []any) {
	if caller.isAnonymous() {
		g.log.PerSource("", callerBurst).RateLimited(g.clock(), slog.LevelInfo, msg, args...)
	} else {
		g.log.Info(msg, args...)
	}
}

// callerBurst is how many records one caller may cause at once. It exceeds what any command of
// understudyctl is denied, and leaves room in the log's queue for the records of others.
const callerBurst = 100

// limitedLog returns the logger for a caller's denied calls. Each certificate has a limit of its
// own, so that a flood does not hide the attempts of others.
func (g *Guard) limitedLog(caller identity) *logs.Logger {
	if caller.isAnonymous() {
		return g.log
	}
	return g.log.PerSource(caller.name, callerBurst)
}

// callerOf returns the identity from the handshake of an RPC's connection. It is anonymous and has
// no role if there was no such handshake.
func callerOf(ctx context.Context) identity {
	if p, ok := peer.FromContext(ctx); ok {
		if info, ok := p.AuthInfo.(authInfo); ok {
			return info.caller
		}
	}
	return identity{}
}
