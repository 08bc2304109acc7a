package system

import (
	"context"
	"net"

	"google.golang.org/grpc"

	"github.com/understudy-rpc/understudy/bench/control"
	"github.com/understudy-rpc/understudy/bench/meter"
	"github.com/understudy-rpc/understudy/internal/wire"
)

// plain is an unreplicated gRPC server.
type plain struct {
	*adder
	server *grpc.Server
}

func newPlain(_ serverConfig, app *adder, _ *meter.Meter) (server, error) { return servePlain(app) }

// staticWindows are the flow-control windows of Understudy's servers. They save CPU time, because
// they disable the pings with which gRPC estimates the bandwidth.
var staticWindows = []grpc.ServerOption{
	grpc.StaticStreamWindowSize(wire.StreamWindow),
	grpc.StaticConnWindowSize(wire.ConnWindow),
}

// staticDialWindows is staticWindows for a client.
var staticDialWindows = []grpc.DialOption{
	grpc.WithStaticStreamWindowSize(wire.StreamWindow),
	grpc.WithStaticConnWindowSize(wire.ConnWindow),
}

// newWindows returns a plain gRPC server with staticWindows.
func newWindows(_ serverConfig, app *adder, _ *meter.Meter) (server, error) {
	return servePlain(app, staticWindows...)
}

func servePlain(app *adder, opts ...grpc.ServerOption) (server, error) {
	s := grpc.NewServer(opts...)
	app.register(s)
	return plain{app, s}, nil
}

func (p plain) serve(ctx context.Context, lis net.Listener) error {
	defer context.AfterFunc(ctx, p.server.Stop)()
	return p.server.Serve(lis)
}

func (p plain) status() control.GroupStatus { return control.GroupStatus{IsLeader: true, Members: 1} }

func dialPlain(cfg Target, m *meter.Meter) (*grpc.ClientConn, error) { return dialServer(cfg, m) }

// dialWindows is like dialServer, with flow control windows of a fixed size. It connects to the
// first server, and m counts the traffic.
func dialWindows(cfg Target, m *meter.Meter) (*grpc.ClientConn, error) {
	return dialServer(cfg, m, staticDialWindows...)
}

func dialServer(cfg Target, m *meter.Meter, opts ...grpc.DialOption) (*grpc.ClientConn, error) {
	return grpc.NewClient("passthrough:///"+cfg.Servers[0],
		append(opts, grpc.WithContextDialer(m.Dial), clientCredentials(cfg.tls))...)
}
