package bank

import (
	"context"
	"crypto/tls"
	"crypto/x509"
	"crypto/x509/pkix"
	"testing"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/credentials"
	"google.golang.org/grpc/credentials/insecure"
	"google.golang.org/grpc/peer"
	"google.golang.org/grpc/status"

	"github.com/understudy-rpc/understudy/examples/bank/bankpb"
)

func verified(role, name string) credentials.AuthInfo {
	cert := &x509.Certificate{
		Subject:  pkix.Name{OrganizationalUnit: []string{"understudy-" + role}},
		DNSNames: []string{name},
	}
	return credentials.TLSInfo{State: tls.ConnectionState{VerifiedChains: [][]*x509.Certificate{{cert}}}}
}

func TestAuthorize(t *testing.T) {
	_, plaintext, err := insecure.NewCredentials().ServerHandshake(nil)
	if err != nil {
		t.Fatal(err)
	}

	const post, settle = bankpb.Ledger_Post_FullMethodName, bankpb.Accounts_Settle_FullMethodName
	for name, tt := range map[string]struct {
		caller credentials.AuthInfo
		method string
		want   codes.Code
	}{
		"accounts posts":        {verified("replica", "accounts"), post, codes.OK},
		"ledger settles":        {verified("replica", "ledger"), settle, codes.OK},
		"client transfers":      {verified("none", "app"), bankpb.Accounts_Transfer_FullMethodName, codes.OK},
		"development mode":      {plaintext, post, codes.OK},
		"accounts settles":      {verified("replica", "accounts"), settle, codes.PermissionDenied},
		"client named accounts": {verified("none", "accounts"), post, codes.PermissionDenied},
		"anonymous client":      {credentials.TLSInfo{}, post, codes.PermissionDenied},
		"unknown transport":     {nil, post, codes.PermissionDenied},
	} {
		ctx := peer.NewContext(t.Context(), &peer.Peer{AuthInfo: tt.caller})
		echo := func(_ context.Context, req any) (any, error) { return req, nil }

		_, err := Authorize(ctx, nil, &grpc.UnaryServerInfo{FullMethod: tt.method}, echo)
		if status.Code(err) != tt.want {
			t.Errorf("%s: got %v, want %v", name, err, tt.want)
		}
	}
}
