package pausenode

import (
	"context"
	"crypto/rand"
	"crypto/tls"
	"crypto/x509"
	"os"
	"path/filepath"
	"strings"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/credentials"
	"google.golang.org/grpc/metadata"
	"google.golang.org/grpc/resolver"
	"google.golang.org/grpc/resolver/manual"
	"google.golang.org/grpc/status"

	"github.com/understudy-rpc/understudy/bench/kv"
)

// DialStock returns a stock gRPC client with the certificates in tlsDir. addrs lists the replicas'
// addresses, separated by commas. By default it uses the first that accepts a connection.
func DialStock(addrs, group, tlsDir string, opts ...grpc.DialOption) (*grpc.ClientConn, error) {
	own, err := tls.LoadX509KeyPair(filepath.Join(tlsDir, "tls.crt"), filepath.Join(tlsDir, "tls.key"))
	if err != nil {
		return nil, err
	}
	pem, err := os.ReadFile(filepath.Join(tlsDir, "ca.crt"))
	if err != nil {
		return nil, err
	}
	cas := x509.NewCertPool()
	cas.AppendCertsFromPEM(pem)
	creds := credentials.NewTLS(&tls.Config{Certificates: []tls.Certificate{own}, RootCAs: cas})

	var state resolver.State
	for addr := range strings.SplitSeq(addrs, ",") {
		state.Addresses = append(state.Addresses, resolver.Address{Addr: addr})
	}
	replicas := manual.NewBuilderWithScheme("replicas")
	replicas.InitialState(state)

	opts = append(opts, grpc.WithResolvers(replicas), grpc.WithTransportCredentials(creds))
	return grpc.NewClient("replicas:///"+group, opts...)
}

// retryUnavailable repeats a call whose replica has died. An idempotency key makes that safe.
func retryUnavailable(
	ctx context.Context, method string, req, reply any, conn *grpc.ClientConn, invoke grpc.UnaryInvoker,
	opts ...grpc.CallOption,
) error {
	const retryInterval = 5 * time.Millisecond

	if method == kv.KV_Put_FullMethodName {
		ctx = metadata.AppendToOutgoingContext(ctx, "idempotency-key", rand.Text())
	}
	for {
		err := invoke(ctx, method, req, reply, conn, opts...)
		if status.Code(err) != codes.Unavailable {
			return err
		}
		time.Sleep(retryInterval)
	}
}
