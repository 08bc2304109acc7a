package replica_test

import (
	"context"
	"crypto/x509"
	"fmt"
	"log"
	"log/slog"
	"net"
	"net/url"
	"os"
	"strings"
	"time"

	"github.com/grpc-ecosystem/go-grpc-middleware/v2/testing/testpb"
	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/metadata"
	"google.golang.org/grpc/status"

	"github.com/understudy-rpc/understudy"
	"github.com/understudy-rpc/understudy/election/memory"
	"github.com/understudy-rpc/understudy/interceptor"
	"github.com/understudy-rpc/understudy/replica"
)

// startReplica starts a replica of the echo service and waits until it is ready.
func startReplica(store *memory.Store, name string, opts ...replica.Option) *replica.Replica {
	ctx := context.Background()
	r, err := replica.New(ctx, "etcd:///echo", replica.Stateless(), append(opts, pingStreams, replica.WithName(name),
		replica.WithStore(store.Client("echo")), replica.WithLogger(slog.New(slog.DiscardHandler)))...)
	if err != nil {
		log.Fatal(err)
	}
	s := grpc.NewServer(interceptor.ServerOptions(r)...)
	testpb.RegisterTestServiceServer(r.Registrar(s), echoService{})
	go func() { _ = r.Serve(ctx, s, listen()) }()
	if err := r.Ready(ctx); err != nil {
		log.Fatal(err)
	}
	return r
}

// New validates a configuration without contacting etcd.
func ExampleNew() {
	ctx := context.Background()
	r, err := replica.New(ctx, "etcd://127.0.0.1:2379/echo", replica.Stateless(),
		replica.WithName("a"),

		// Network. In production, pass TLS credentials instead of nil and WithInsecurePeers.
		replica.WithEtcd(nil, "", ""),
		replica.WithAdvertiseAddr("a.example.com:50051"),
		replica.WithAdvertisePeerAddr("a.example.com:50052"),
		replica.WithPeerListener(listen(), nil, nil),
		replica.WithInsecurePeers(),
		replica.WithPeerDialer(func(ctx context.Context, addr string) (net.Conn, error) {
			return new(net.Dialer).DialContext(ctx, "tcp4", addr)
		}),

		// Reply without waiting for the backups, but never without a second in-sync replica.
		replica.WithLevel(understudy.Reflected),
		replica.WithMinInSync(2),

		replica.WithMemoryLimit(64<<20),
		replica.WithStateQuota(256<<20),
		replica.WithReserve(replica.ReserveClaiming, "/example.Queue/Dequeue"), // may exceed the quota
		replica.WithReserve(replica.ReserveFinishing, "/example.Queue/Ack"),
		replica.WithSpoolDir(os.TempDir()),
		replica.WithoutMultiplexing(), // a proxy enforces a quota on calls
		replica.WithUnreplicated("example.Debug"),
	)
	if err != nil {
		log.Fatal(err)
	}
	defer func() { _ = r.Stop(ctx) }()

	if err := r.SetStateQuota(512 << 20); err != nil { // also possible while the replica serves
		log.Fatal(err)
	}
	memory := r.Status().Memory
	fmt.Printf("%d of %d MiB used\n", memory.Used()>>20, memory.Limit>>20)
	// Output: 0 of 64 MiB used
}

// The primary hands over to a passive backup, whose failover hook reports the change.
func ExampleReplica_Handover() {
	ctx := context.Background()
	store := memory.NewStore()
	failovers := make(chan replica.Failover, 1)
	a := startReplica(store, "a")
	b := startReplica(store, "b", replica.WithPassive(replica.Warm),
		replica.WithFailoverHook(func(f replica.Failover) { failovers <- f }))
	for len(a.Status().InSync) < 2 {
		time.Sleep(time.Millisecond)
	}

	if err := a.Handover(ctx, "b"); err != nil {
		log.Fatal(err)
	}
	f := <-failovers
	fmt.Println("handed over from", f.From, "to", f.To)
	_ = a.Stop(ctx)
	_ = b.Stop(ctx)
	// Output: handed over from a to b
}

func ExampleWithSessionAuth() {
	client, stop := serveEcho(replica.WithSessionAuth(func(ctx context.Context) error {
		token := metadata.ValueFromIncomingContext(ctx, "authorization")
		if len(token) != 1 || token[0] != "bearer secret" {
			return status.Error(codes.Unauthenticated, "invalid token")
		}
		return nil
	}))
	defer stop()

	_, err := client.Ping(context.Background(), &testpb.PingRequest{}) // the client has no token
	fmt.Println(status.Code(err))
	// Output: Unauthenticated
}

// The replica that creates the group sets its failure timeout. The others adopt it.
func ExampleWithFailureTimeout() {
	store := memory.NewStore()
	a := startReplica(store, "a", replica.WithFailureTimeout(2*time.Second))
	b := startReplica(store, "b", replica.WithoutBootstrap())
	fmt.Println(b.Status().FailureTimeout)
	_ = b.Stop(context.Background())
	_ = a.Stop(context.Background())
	// Output: 2s
}

// This function replaces the default roles with ones that follow from SPIFFE IDs.
func ExampleWithPeerRoles() {
	roleOf := func(cert *x509.Certificate) replica.PeerRole {
		if len(cert.URIs) != 1 {
			return ""
		}
		switch id := cert.URIs[0].String(); {
		case id == "spiffe://example.com/ns/shop/sa/greeter":
			return replica.PeerReplica
		case strings.HasPrefix(id, "spiffe://example.com/sre/"):
			return replica.PeerOperator
		}
		return ""
	}
	_ = replica.WithPeerRoles(roleOf) // pass it to replica.New, together with WithPeerListener

	ada := &url.URL{Scheme: "spiffe", Host: "example.com", Path: "/sre/ada"}
	fmt.Println(roleOf(&x509.Certificate{URIs: []*url.URL{ada}}))
	// Output: operator
}
