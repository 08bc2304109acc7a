package transport_test

import (
	"context"
	"testing"

	"google.golang.org/grpc"
	"google.golang.org/grpc/credentials/insecure"

	"github.com/understudy-rpc/understudy/transport"
)

// BenchmarkCall compares replicated and unreplicated calls to a fake group of three. The difference
// is the cost of the client and the protocol header.
func BenchmarkCall(b *testing.B) {
	for _, callers := range []int{1, 64} {
		for name, opts := range map[string][]transport.Option{"plain": {transport.WithUnreplicated("test.Echo")},
			"replicated": nil} {
			b.Run(name+"/"+map[int]string{1: "1 caller", 64: "64 callers"}[callers], func(b *testing.B) {
				c := newCluster(b, "a", "b", "c")
				c.noRecording = true
				if name == "plain" {
					c.answer = func(*request) *answer { return &answer{} }
				}
				conn, err := grpc.NewClient(target,
					append(transport.DialOptions(c.options(opts...)...), c.dialer(),
						grpc.WithTransportCredentials(insecure.NewCredentials()))...)
				if err != nil {
					b.Fatal(err)
				}
				defer c.stop()
				defer func() { _ = conn.Close() }()
				if _, err := callEcho(context.Background(), conn, "hello"); err != nil {
					b.Fatal(err)
				}
				b.SetParallelism(callers)
				b.ReportAllocs()
				b.ResetTimer()
				b.RunParallel(func(next *testing.PB) {
					for next.Next() {
						if _, err := callEcho(context.Background(), conn, "hello"); err != nil {
							b.Error(err)
							return
						}
					}
				})
			})
		}
	}
}
