package server

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"sync/atomic"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/understudy-rpc/understudy/election/memory"
	"github.com/understudy-rpc/understudy/replica"
	"github.com/understudy-rpc/understudy/server/client"
	"github.com/understudy-rpc/understudy/server/internal/settings"
	"github.com/understudy-rpc/understudy/transport"
)

// A Callee is a replicated service that the program's handlers call (FIG. 1). Pass it to a
// generated client in place of a connection, and to [WithCallees]:
//
//	ledger := server.NewCallee("ledger")
//	b := bank{ledger: pb.NewLedgerClient(ledger)}
//	server.Main("bank", kind, b.register, server.WithOrdinaryHandlers(), server.WithCallees(ledger))
//
// [New], [Main] and [Run] connect it once they know their settings, with the replica's own store
// and certificate. The called service sees every replica of "bank" as the principal "DNS:bank". A
// mirror and an export read the results of calls from the log, so they connect to nothing.
//
// A call must have a handler's context, or it fails with FailedPrecondition. A Callee is safe for
// concurrent use, but serves only one [Node] at a time. See docs/guides/other-groups.md.
//
// Dial a service with another store or CA yourself, with a certificate that has the same principal
// on all replicas, and pass the connection to replica.WithCallees:
//
//	other := client.Config{Seeds: "ledger.example.com:8443", TLS: "/etc/ledger-tls"}
//	conn, err := other.Dial("ledger", client.WithTransportOptions(transport.WithHandlerCallsOnly()))
//
// That code runs however the program is started, so a mirror, an export and -help need the
// directory too. They make no call, so ca.crt is enough. Keep these settings out of
// UNDERSTUDY_ETCD, which a mirror refuses.
//
// All replicas need the same principal. Otherwise a call that spans a failover ends as Unknown, and
// the called service refuses the calls that an earlier primary has queued. A renewed certificate
// with the same first DNS name keeps the principal. For any other change:
//
//  1. Let the called service accept both principals.
//  2. Pause the clients and the timers whose handlers call it.
//  3. Retry or discard the dead letters, and wait until understudy_replica_outbox_calls is 0.
//  4. Give all replicas the new credentials, and restart them one at a time.
//  5. Resume the calls, and remove the old principal from the called service.
//
// A call returns Unknown if it has no deadline and its reply takes over 10 s, or if the calling
// group has had no primary for 30 s, so that its session has expired. It also does if a new
// primary's retry is rejected or cannot be sent, because the former primary's attempt may still
// arrive. A new call that the service refuses with Unavailable, for lack of replicas, is never
// executed. The response metadata "authorization" does not reach the handler.
//
// understudy.Now does not advance during a call. A handler with one nested write takes nine network
// hops, and each further sequential write adds five. A nested read also costs a round trip to the
// called group's backups.
//
// Two groups fail over together as fast as one only if each has three or more replicas, and a
// replica.WithMinInSync of at least 2. Below understudy.Stable, a group may still wait 1.1 s for a
// missing request.
type Callee struct {
	service string
	options []client.Option
	conn    atomic.Pointer[grpc.ClientConn] // nil unless a Node is using the Callee
}

// NewCallee declares a service, which may be sharded, and may be the program's own. It reads no
// settings and sends nothing. [New] reports an invalid name.
//
// If service is the name that Main or ParseFlags receives, the flag -service changes both.
func NewCallee(service string, opts ...client.Option) *Callee {
	return &Callee{service: service, options: slices.Clone(opts)}
}

// WithCallees connects the callees before the services are registered, and closes them after the
// replica has stopped. The replica delivers its one-way calls through them. A called service need
// not be running yet. The callees use the replica's logger, unless they have their own.
//
// The configuration is invalid if a callee can never work: if one of its options is invalid, or if
// it is the program's own service and Config.ClientCA lacks the CA of the replicas.
func WithCallees(callees ...*Callee) Option {
	return newOption(func(o *options) { o.callees = append(o.callees, callees...) })
}

// Invoke implements grpc.ClientConnInterface.
func (c *Callee) Invoke(ctx context.Context, method string, req, reply any, opts ...grpc.CallOption) error {
	conn := c.conn.Load()
	if conn == nil {
		return c.errNotConnected()
	}
	return conn.Invoke(ctx, method, req, reply, opts...)
}

// NewStream implements grpc.ClientConnInterface. Only a read-only handler can open a stream.
func (c *Callee) NewStream(
	ctx context.Context, desc *grpc.StreamDesc, method string, opts ...grpc.CallOption,
) (grpc.ClientStream, error) {
	conn := c.conn.Load()
	if conn == nil {
		return nil, c.errNotConnected()
	}
	return conn.NewStream(ctx, desc, method, opts...)
}

func (c *Callee) errNotConnected() error {
	return status.Errorf(codes.FailedPrecondition,
		"server: the callee %q is not connected; pass it to server.WithCallees, and call it only from handlers",
		c.service)
}

// A dialFunc is Config.Dial or dialOffline.
type dialFunc func(service string, opts ...client.Option) (*grpc.ClientConn, error)

// dialOffline returns a connection for a process that only executes the log. Its handlers' calls
// must pass through the same interceptors as in a replica, which supply the logged results. The
// connection's store is empty, so it can reach no group.
func dialOffline(service string, opts ...client.Option) (*grpc.ClientConn, error) {
	return client.Config{Store: settings.OfflineStore{Store: memory.NewStore()}, Insecure: true}.Dial(service, opts...)
}

// connectCallees connects the callees of o, and adds them to its replica options. The caller must
// call disconnect, even after an error.
func (c Config) connectCallees(o *options, dial dialFunc) (disconnect func(), _ error) {
	var connected []*Callee
	var p settings.Problems
	for _, callee := range o.callees {
		if slices.Contains(connected, callee) {
			continue
		}

		conn, err := c.connectCallee(callee, o, dial)
		if err != nil {
			p = append(p, fmt.Errorf("WithCallees: %w", err))
			continue
		}
		connected = append(connected, callee)
		o.replica = append(o.replica, replica.WithCallees(conn))
	}

	return func() {
		for _, callee := range connected {
			_ = callee.conn.Swap(nil).Close() // fails only if it is closed already
		}
	}, errors.Join(p...)
}

// connectCallee dials the service that callee names, and stores the connection in callee, for the
// handlers' calls. It fails if callee is connected already.
func (c Config) connectCallee(callee *Callee, o *options, dial dialFunc) (*grpc.ClientConn, error) {
	if callee == nil {
		return nil, errors.New("a callee is nil; create it with NewCallee")
	}

	service := c.serviceOf(callee, o)

	// Reject a call without a handler's context, because every replica would send it.
	opts := []client.Option{client.WithTransportOptions(transport.WithHandlerCallsOnly())}

	// Pass on the connector of WithKubernetes, without which dial would reject -kubernetes.
	if o.kubernetes != nil {
		opts = append(opts, client.WithKubernetes(o.kubernetes))
	}
	conn, err := dial(service, append(opts, callee.options...)...)
	if err != nil {
		return nil, fmt.Errorf("%q: %w", service, err)
	}

	// If two replicas shared the connection, the first to stop would close it under the other.
	if !callee.conn.CompareAndSwap(nil, conn) {
		_ = conn.Close() // it has sent nothing
		return nil, fmt.Errorf("another Run or Node is using the callee %q; call NewCallee for each", service)
	}
	return conn, nil
}

// serviceOf returns the name under which callee is dialed. A copy of the program's service under
// another name must call itself, and not the original.
func (c Config) serviceOf(callee *Callee, o *options) string {
	if o.mainService != "" && callee.service == o.mainService {
		return c.Service
	}
	return callee.service
}

// checkOwnCallees returns an error if the service calls itself, but does not accept its own
// certificate. With anonymous clients, those calls would be anonymous. Unless options say
// otherwise, they would still declare the certificate's principal, and all be denied.
func (c Config) checkOwnCallees(o *options) error {
	needsCertificate := func(callee *Callee) bool {
		mayHaveToken := c.AnonymousClients && len(callee.options) > 0
		return c.serviceOf(callee, o) == c.Service && !mayHaveToken
	}
	if slices.ContainsFunc(o.callees, needsCertificate) {
		return c.checkOwnClient()
	}
	return nil
}
