// Package principal has the default principal of package server and of a unit test. It names a
// client process, which may call on behalf of many users. Package replica therefore recognizes it,
// and does not take it for the author's choice.
package principal

import (
	"context"
	"runtime"
	"sync"
	"weak"

	"google.golang.org/grpc/credentials"
	"google.golang.org/grpc/peer"

	"github.com/understudy-rpc/understudy/transport"
)

// OfCertificate is a replica.PrincipalFunc. It ignores a certificate that was not verified.
func OfCertificate(ctx context.Context) string {
	p, ok := peer.FromContext(ctx)
	if !ok {
		return ""
	}
	info, _ := p.AuthInfo.(credentials.TLSInfo)
	if len(info.State.VerifiedChains) == 0 {
		return ""
	}
	cert := info.State.VerifiedChains[0][0]
	key := weak.Make(cert)
	if name, ok := principals.Load(key); ok {
		return name.(string)
	}
	name := transport.CertificatePrincipal(cert)
	if _, loaded := principals.LoadOrStore(key, name); !loaded {
		runtime.AddCleanup(cert, principals.Delete, any(key))
	}
	return name
}

// principals caches the principal of each certificate that a connection holds, because formatting a
// subject would slow down every call. Its keys are weak pointers.
var principals sync.Map
