package netfault

import (
	"context"
	"fmt"
	"net"
	"sync"
)

const anyPort = "127.0.0.1:0"

// A Proxy accepts connections on a loopback port and forwards each over a Link.
type Proxy struct {
	listener net.Listener
	cancel   context.CancelFunc
	running  sync.WaitGroup // the accept loop and one goroutine per connection
}

// NewProxy starts a proxy that forwards every connection to target (host:port) over link.
func NewProxy(target string, link *Link) (*Proxy, error) {
	return NewProxyAt(anyPort, target, link)
}

// NewProxyAt is like NewProxy, but listens on addr.
func NewProxyAt(addr, target string, link *Link) (*Proxy, error) {
	return listen(addr, func(ctx context.Context, client net.Conn) { link.forward(ctx, client, target) })
}

// NewRouter starts a proxy for clients that dial with Via. route returns the link to a target, or
// nil to refuse the connection; it is called concurrently.
func NewRouter(route func(target string) *Link) (*Proxy, error) {
	return listen(anyPort, func(ctx context.Context, client net.Conn) {
		var target string
		// Fscanln reads byte by byte and stops at the newline, so it consumes no payload.
		if _, err := fmt.Fscanln(client, &target); err == nil {
			if link := route(target); link != nil {
				link.forward(ctx, client, target)
				return
			}
		}
		client.Close()
	})
}

// listen calls serve for each accepted connection. serve must close the connection.
func listen(addr string, serve func(context.Context, net.Conn)) (*Proxy, error) {
	listener, err := net.Listen("tcp", addr)
	if err != nil {
		return nil, err
	}
	ctx, cancel := context.WithCancel(context.Background())
	p := &Proxy{listener: listener, cancel: cancel}
	p.running.Go(func() {
		for {
			client, err := listener.Accept()
			if err != nil {
				return
			}
			p.running.Go(func() {
				stop := closeWhenDone(ctx, client)
				defer stop()
				serve(ctx, client)
			})
		}
	})
	return p, nil
}

func closeWhenDone(ctx context.Context, conn net.Conn) (stop func() bool) {
	return context.AfterFunc(ctx, func() { conn.Close() })
}

// Addr returns the host:port that the proxy listens on.
func (p *Proxy) Addr() string { return p.listener.Addr().String() }

// Close closes the listener and all connections, and waits until forwarding has stopped.
func (p *Proxy) Close() {
	p.listener.Close()
	p.cancel()
	p.running.Wait()
}

// A Dialer opens a connection to addr (host:port).
type Dialer func(ctx context.Context, addr string) (net.Conn, error)

// DialTCP is the Dialer that connects directly.
func DialTCP(ctx context.Context, addr string) (net.Conn, error) {
	return new(net.Dialer).DialContext(ctx, "tcp", addr)
}

// Via returns a Dialer that connects through the NewRouter proxy at the given address, or directly
// if the address is empty.
func Via(router string) Dialer {
	if router == "" {
		return DialTCP
	}
	return func(ctx context.Context, addr string) (net.Conn, error) {
		conn, err := DialTCP(ctx, router)
		if err != nil {
			return nil, err
		}
		if _, err := fmt.Fprintln(conn, addr); err != nil {
			conn.Close()
			return nil, err
		}
		return conn, nil
	}
}
