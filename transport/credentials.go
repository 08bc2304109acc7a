package transport

import (
	"context"
	"maps"
	"slices"
	"strings"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/credentials"
	"google.golang.org/grpc/metadata"
	"google.golang.org/grpc/peer"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/proto"

	"github.com/understudy-rpc/understudy/internal/turn"
	"github.com/understudy-rpc/understudy/internal/wire"
	pb "github.com/understudy-rpc/understudy/proto/understudy/v1"
)

// A multiplexed call bypasses gRPC's transport, which applies per-RPC credentials. The client
// therefore asks them itself, once for each call and as gRPC would. A call carries what they have
// returned for it, and nothing from another call or from the session stream.

const (
	// maxCredentialsSize keeps credentials within the header size that a primary accepts for a
	// multiplexed call by default. A call with larger ones is an RPC.
	maxCredentialsSize = 7 << 10
	// slowCredentials is how long the caller of a one-way method waits for the credentials.
	slowCredentials = 10 * time.Millisecond
)

// perRPCCredentials are the credentials that apply to one call.
type perRPCCredentials struct {
	dial []credentials.PerRPCCredentials // from dial options and a bundle
	call credentials.PerRPCCredentials   // from a call option; may be nil
}

// credentialsOf returns the credentials of a call with opts. c.probed is set afterwards.
func (c *serviceConn) credentialsOf(conn *grpc.ClientConn, opts []grpc.CallOption) perRPCCredentials {
	c.probeOnce.Do(func() { c.probed = c.prober.ClientTransport(conn, wire.MaxHeaderListSize) })
	return perRPCCredentials{dial: c.probed.Credentials, call: callCredentialsOf(opts)}
}

// callCredentialsOf returns the credentials in opts, or nil. As in gRPC, the last option counts.
func callCredentialsOf(opts []grpc.CallOption) (last credentials.PerRPCCredentials) {
	for _, o := range opts {
		if o, ok := o.(grpc.PerRPCCredsCallOption); ok {
			last = o.Creds
		}
	}
	return last
}

func (p perRPCCredentials) exist() bool { return len(p.dial) > 0 || p.call != nil }

// allow reports whether the credentials may be sent on a connection, which is nil if unknown. gRPC
// has checked those of the dial options when it connected.
func (p perRPCCredentials) allow(conn *peer.Peer) bool {
	switch {
	case conn == nil:
		return false
	case p.call == nil || !p.call.RequireTransportSecurity():
		return true
	}
	return credentials.CheckSecurityLevel(conn.AuthInfo, credentials.PrivacyAndIntegrity) == nil
}

// fetchCredentials returns the metadata that creds supply for r on conn, or the status with which
// gRPC would fail the RPC. It blocks for as long as the credentials do.
func (r *request) fetchCredentials(
	ctx context.Context, creds perRPCCredentials, authority string, conn *peer.Peer,
) (metadata.MD, error) {
	if r.Queued != nil {
		defer time.AfterFunc(slowCredentials, r.Queued).Stop()
	}
	ctx = peer.NewContext(ctx, conn)
	ctx = credentials.NewContextWithRequestInfo(ctx, credentials.RequestInfo{Method: r.Method, AuthInfo: conn.AuthInfo})
	service := r.Method[:max(strings.LastIndex(r.Method, "/"), 0)]
	uri := "https://" + strings.TrimSuffix(authority, ":443") + service

	// Among the dial options, a later value replaces an earlier one. A call option adds its value.
	md := metadata.MD{}
	for _, c := range creds.dial {
		values, err := c.GetRequestMetadata(ctx, uri)
		if err != nil {
			return nil, statusOfCredentials(err, codes.Unauthenticated)
		}
		for key, value := range values {
			md.Set(key, value)
		}
	}
	if creds.call != nil {
		values, err := creds.call.GetRequestMetadata(ctx, uri)
		if err != nil {
			return nil, statusOfCredentials(err, codes.Internal)
		}
		for key, value := range values {
			md.Append(key, value)
		}
	}
	return md, nil
}

// statusOfCredentials converts an error of per-RPC credentials as gRPC does. code applies if the
// error is not a status.
func statusOfCredentials(err error, code codes.Code) error {
	st, isStatus := status.FromError(err)
	if !isStatus {
		return status.Errorf(code, "transport: per-RPC creds failed due to error: %v", err)
	}

	// gRFC A54 reserves these codes for servers, so that a caller can rely on their meaning.
	switch st.Code() {
	case codes.InvalidArgument, codes.NotFound, codes.AlreadyExists, codes.FailedPrecondition, codes.Aborted,
		codes.OutOfRange, codes.DataLoss:
		return status.Errorf(codes.Internal, "transport: received per-RPC creds error with illegal status: %v", err)
	}
	return err
}

// encodedCredentials is the metadata of credentials in both of its forms. It is immutable.
type encodedCredentials struct {
	md      metadata.MD
	message *pb.Credentials
}

// encodeCredentials returns md as a message, which is nil if md is empty. It returns false if the
// call must be an RPC: md is large, or it is invalid and gRPC must report that.
//
// If md equals the previous argument, the result is the same pointer. A token is then validated
// only once, and sent once in each batch of calls.
func (c *serviceConn) encodeCredentials(md metadata.MD) (_ *pb.Credentials, ok bool) {
	if len(md) == 0 {
		return nil, true
	}
	if last := c.lastCredentials.Load(); last != nil && maps.EqualFunc(last.md, md, slices.Equal) {
		return last.message, true
	}

	message := &pb.Credentials{Entries: wire.MetadataToProto(md)}
	if proto.Size(message) > maxCredentialsSize || turn.CheckMetadata(md) != nil {
		return nil, false
	}
	c.lastCredentials.Store(&encodedCredentials{md, message})
	return message, true
}
