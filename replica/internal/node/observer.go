package node

import (
	"context"
	"slices"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/credentials"
	"google.golang.org/grpc/peer"
	"google.golang.org/grpc/status"

	pb "github.com/understudy-rpc/understudy/proto/understudy/v1"
)

// observerUnit is the organizational unit that makes a certificate read-only on the peer port.
const observerUnit = "understudy-observer"

// authorize rejects an observer's call of any method but Status.
func authorize(ctx context.Context, method string) error {
	p, ok := peer.FromContext(ctx)
	if !ok || method == pb.Admin_Status_FullMethodName {
		return nil
	}
	info, _ := p.AuthInfo.(credentials.TLSInfo)
	chain := info.State.PeerCertificates
	if len(chain) > 0 && slices.Contains(chain[0].Subject.OrganizationalUnit, observerUnit) {
		return status.Error(codes.PermissionDenied, "understudy: an observer certificate may only read the status")
	}
	return nil
}

func authorizeUnary(ctx context.Context, req any, info *grpc.UnaryServerInfo, next grpc.UnaryHandler) (any, error) {
	if err := authorize(ctx, info.FullMethod); err != nil {
		return nil, err
	}
	return next(ctx, req)
}

func authorizeStream(srv any, stream grpc.ServerStream, info *grpc.StreamServerInfo, next grpc.StreamHandler) error {
	if err := authorize(stream.Context(), info.FullMethod); err != nil {
		return err
	}
	return next(srv, stream)
}
