package bank

import (
	"context"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/credentials"
	"google.golang.org/grpc/peer"
	"google.golang.org/grpc/status"

	"github.com/understudy-rpc/understudy/examples/bank/bankpb"
	"github.com/understudy-rpc/understudy/transport"
)

// allowedCallers has the principal that may call each method between the two services. All replicas
// of a service share one principal. The other methods are open to every client.
var allowedCallers = map[string]string{
	bankpb.Ledger_Post_FullMethodName:     "DNS:accounts",
	bankpb.Accounts_Settle_FullMethodName: "DNS:ledger",
}

// Authorize is the server interceptor of both services. It fails a call with PermissionDenied if
// the method is reserved for another principal. No replica executes such a call.
func Authorize(ctx context.Context, req any, info *grpc.UnaryServerInfo, next grpc.UnaryHandler) (any, error) {
	allowed, isRestricted := allowedCallers[info.FullMethod]
	if isRestricted && !isCaller(ctx, allowed) {
		return nil, status.Errorf(codes.PermissionDenied, "only %s may call %s", allowed, info.FullMethod)
	}
	return next(ctx, req)
}

// isCaller reports whether the caller may act as the given principal.
func isCaller(ctx context.Context, principal string) bool {
	p, ok := peer.FromContext(ctx)
	if !ok || p.AuthInfo == nil {
		return false
	}

	// With -dev or -insecure no caller has a certificate. Other replicas accept no plaintext.
	if p.AuthInfo.AuthType() == "insecure" {
		return true
	}

	info, _ := p.AuthInfo.(credentials.TLSInfo)
	chains := info.State.VerifiedChains
	return len(chains) > 0 && transport.CertificatePrincipal(chains[0][0]) == principal
}
