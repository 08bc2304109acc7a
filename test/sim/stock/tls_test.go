package stock

import (
	"context"
	"testing"

	"google.golang.org/grpc"
	"google.golang.org/grpc/credentials"
	"google.golang.org/grpc/peer"

	"github.com/understudy-rpc/understudy/replica"
	certs "github.com/understudy-rpc/understudy/test/harness/ledger"
	"github.com/understudy-rpc/understudy/understudytest"
)

func TestClientCertificateIdentifiesTheCaller(t *testing.T) {
	run(t, func(t *testing.T) {
		dir := t.TempDir()
		if err := certs.WriteTLS(dir); err != nil {
			t.Fatal(err)
		}
		client, server, err := certs.ReadTLS(dir)
		if err != nil {
			t.Fatal(err)
		}
		identify := func(ctx context.Context, req any, _ *grpc.UnaryServerInfo, next grpc.UnaryHandler) (any, error) {
			p, _ := peer.FromContext(ctx)
			name := p.AuthInfo.(credentials.TLSInfo).State.VerifiedChains[0][0].Subject.CommonName
			return next(context.WithValue(ctx, userKey{}, name), req)
		}
		c := newBareLedgers(t, withOptions(replica.WithPassive(replica.Cold)),
			understudytest.ServerOptions(grpc.Creds(server), grpc.UnaryInterceptor(identify)))
		for i := range 2 {
			conn := c.DialStock("client", []int{i}, grpc.WithTransportCredentials(client),
				grpc.WithAuthority("127.0.0.1"))
			expect(t, call(conn, "Add", "a", key, "k"), "1")
			expect(t, call(conn, "Count", ""), "1/journal/journal")
		}
	})
}
