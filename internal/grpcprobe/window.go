package grpcprobe

import (
	"context"
	"reflect"
	"sync/atomic"

	"google.golang.org/grpc"
)

// An Inflow estimates the data that arrives on a server's connection, including that of incomplete
// messages. It watches the connection's flow-control window. Wrapping the connection would be
// exact, but gRPC sets socket options and pools read buffers only for a *net.TCPConn.
type Inflow struct {
	window *uint32 // gRPC stores it atomically; nil if it cannot be found
	last   uint32
}

// receiveWindow returns the flow-control window of the connection that carries a server's RPC, or
// nil if it cannot be found.
func receiveWindow(rpc context.Context) *uint32 {
	v := reflect.ValueOf(grpc.ServerTransportStreamFromContext(rpc))
	for _, name := range []string{"st", "fc", "effectiveWindowSize"} {
		for v.Kind() == reflect.Interface || v.Kind() == reflect.Pointer {
			v = v.Elem()
		}
		if v.Kind() == reflect.Struct {
			v = v.FieldByName(name)
		}
	}
	if v.Kind() != reflect.Uint32 || !v.CanAddr() {
		return nil
	}
	return (*uint32)(v.Addr().UnsafePointer())
}

// OwnsConnection reports whether gRPC is known to read the connection of a server's RPC itself. It
// returns false under ServeHTTP, where net/http does the flow control.
func OwnsConnection(rpc context.Context) bool { return receiveWindow(rpc) != nil }

// Inflow returns the Inflow of the connection that carries a server's RPC.
func (p *Prober) Inflow(rpc context.Context) *Inflow {
	window := receiveWindow(rpc)
	if window == nil {
		p.warn("ServerStream.st.fc.effectiveWindowSize", "clients may reconnect during slow uploads")
		return new(Inflow)
	}
	return &Inflow{window: window, last: atomic.LoadUint32(window)}
}

// Take returns by how many bytes the window has moved since the previous call. That is the amount
// of data received, unless gRPC has refilled the window meanwhile. Calls must not be concurrent.
func (f *Inflow) Take() int {
	if f.window == nil {
		return 0
	}
	before := f.last
	f.last = atomic.LoadUint32(f.window)
	return int(max(before, f.last) - min(before, f.last))
}
