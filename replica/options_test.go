package replica_test

import (
	"context"
	"errors"
	"net"
	"slices"
	"testing"

	"google.golang.org/grpc"
	"google.golang.org/grpc/credentials/insecure"
	"google.golang.org/protobuf/types/known/wrapperspb"

	"github.com/understudy-rpc/understudy"
	"github.com/understudy-rpc/understudy/election"
	"github.com/understudy-rpc/understudy/election/memory"
	"github.com/understudy-rpc/understudy/interceptor"
	"github.com/understudy-rpc/understudy/replica"
)

// The error of New names every invalid option.
func TestNewRejectsInvalidOptions(t *testing.T) {
	t.Parallel()
	lis, err := net.Listen("tcp", "127.0.0.1:0")
	if err != nil {
		t.Fatal(err)
	}
	defer lis.Close()
	creds := insecure.NewCredentials()
	join := func(kind replica.Kind, opts ...replica.Option) error {
		base := []replica.Option{replica.WithName("a"), replica.WithStore(memory.NewStore())}
		_, err := replica.New(t.Context(), "etcd:///greeter", kind, append(base, opts...)...)
		return err
	}
	for _, tt := range []struct {
		option replica.Option
		substr []string
	}{
		{nil, []string{"option 2", "nil"}},
		{replica.WithStockClients(), []string{"WithStockClients", "add replica.WithPrincipal"}},
		{replica.WithName(""), []string{"WithName", "is empty"}},
		{replica.WithName("a/b"), []string{"WithName", "'/'"}},
		{replica.WithAdvertiseAddr(""), []string{"WithAdvertiseAddr", "host:port"}},
		{replica.WithAdvertiseAddr(":50051"), []string{"WithAdvertiseAddr", "missing or invalid host"}},
		{replica.WithAdvertiseAddr("host1"), []string{"WithAdvertiseAddr", "is not host:port"}},
		{replica.WithAdvertiseAddr("host1:0"), []string{"WithAdvertiseAddr", "port must be"}},
		{replica.WithAdvertiseAddr("host1:65536"), []string{"WithAdvertiseAddr", "port must be"}},
		{replica.WithAdvertiseAddr("host1:https"), []string{"WithAdvertiseAddr", "port must be"}},
		{replica.WithAdvertiseAddr("dns:///host1:50051"), []string{"WithAdvertiseAddr", "is not host:port"}},
		{replica.WithAdvertiseAddr("0.0.0.0:50051"), []string{"WithAdvertiseAddr", "wildcard address"}},
		{replica.WithAdvertiseAddr("[::]:50051"), []string{"WithAdvertiseAddr", "wildcard address"}},
		{replica.WithAdvertiseAddr("[::ffff:0.0.0.0]:50051"), []string{"WithAdvertiseAddr", "wildcard address"}},
		{replica.WithAdvertisePeerAddr("[::]:50051"), []string{"WithAdvertisePeerAddr", "wildcard address"}},
		{replica.WithLevel(7), []string{"WithLevel", "Level(7)"}},
		{replica.WithLevel(0), []string{"WithLevel", "Level(0)"}},
		{replica.WithLevel(-1), []string{"WithLevel"}},
		{replica.WithVersion("a\nb"), []string{"WithVersion", "unprintable"}},
		{replica.WithMinInSync(0), []string{"WithMinInSync", "0 replicas"}},
		{replica.WithMinInSync(-3), []string{"WithMinInSync", "-3 replicas"}},
		{replica.WithQuorumCommit(), []string{"WithQuorumCommit", "needs a journal with disk.Sync"}},
		{replica.WithMemoryLimit(1 << 20), []string{"WithMemoryLimit", "1048576 bytes", "the minimum is 16777216"}},
		{replica.WithPassive(7), []string{"WithPassive", "unknown standby mode 7"}},
		{replica.WithPeerListener(nil, creds, creds), []string{"WithPeerListener", "listener is nil"}},
		{replica.WithPeerListener(lis, creds, nil), []string{"WithPeerListener", "credentials"}},
		{replica.WithPeerListener(lis, nil, creds), []string{"WithPeerListener", "credentials"}},
		{replica.WithUnreplicated("/grpc.health.v1.Health"), []string{"WithUnreplicated", "full name"}},
		{replica.WithUnreplicated(""), []string{"WithUnreplicated", "full name"}},
		{replica.WithLogger(nil), []string{"WithLogger", "nil"}},
		{replica.WithHealthServer(nil), []string{"WithHealthServer", "nil"}},
		{replica.WithFailoverHook(nil), []string{"WithFailoverHook", "nil"}},
		{replica.WithSessionAuth(nil), []string{"WithSessionAuth", "nil"}},
		{replica.WithEtcd(nil, "me", ""), []string{"WithEtcd", "must be set together"}},
		{replica.WithEtcd(nil, "", ""), []string{"WithEtcd", "mutually exclusive"}}, // with WithStore
		{replica.WithStore(nil), []string{"WithStore", "nil"}},
		{replica.WithPeerDialer(nil), []string{"WithPeerDialer", "nil"}},
		{replica.WithHealthServer(nil), []string{"WithHealthServer", "nil"}},
		{replica.WithClock(nil), []string{"WithClock", "nil"}},
	} {
		wantErrorContains(t, tt.substr[0], join(replica.Stateless(), tt.option), tt.substr...)
	}
	wantErrorContains(t, "two", join(replica.Stateless(), replica.WithMinInSync(-1), replica.WithClock(nil)),
		"MinInSync", "Clock")
	wantErrorContains(t, "no kind", join(replica.Kind{}), "State or Stateless")
	wantErrorContains(t, "no state", join(replica.State(nil)), "State or Stateless")
	for _, addr := range []string{"host1:50051", "10.1.2.3:1", "[fd00::1]:65535", "[fe80::1%eth0]:50051"} {
		if err := join(replica.Stateless(), replica.WithAdvertiseAddr(addr), replica.WithAdvertisePeerAddr(addr),
			replica.WithLevel(understudy.Stable)); err != nil {
			t.Errorf("%s: %v", addr, err)
		}
	}
}

func TestNewReportsEveryProblem(t *testing.T) {
	t.Parallel()
	twice := understudy.NewTable[*wrapperspb.StringValue]("twice")
	kind := replica.Tables(nil, twice, twice,
		understudy.NewIndex(twice, 0, "one"), understudy.NewIndex(twice, 0, "two"))
	_, err := replica.New(t.Context(), "etcd:///greeter", kind,
		nil, replica.WithMinInSync(0), replica.WithDevelopment(), replica.WithJournal(nil))
	wantErrorContains(t, "New", err, "declaration 0", "two tables", `"one"`, `"two"`, "no etcd endpoint", "option 0",
		"WithMinInSync", "WithJournal")
}

func TestServeReportsEveryProblem(t *testing.T) {
	t.Parallel()
	r, err := replica.New(t.Context(), "g", replica.Stateless(), replica.WithName("a"),
		replica.WithStore(memory.NewStore()), replica.WithReadOnly("/no.S/One", "/no.S/Two"))
	if err != nil {
		t.Fatal(err)
	}
	s := grpc.NewServer(grpc.MaxConcurrentStreams(1), grpc.MaxRecvMsgSize(1))
	s.RegisterService(&grpc.ServiceDesc{ServiceName: "test.Plain"}, nil)
	r.Registrar(s).RegisterService(&grpc.ServiceDesc{ServiceName: "test.Undeclared", Streams: []grpc.StreamDesc{
		{StreamName: "First", ServerStreams: true}, {StreamName: "Second", ServerStreams: true},
	}}, nil)

	lis, err := net.Listen("tcp", ":0")
	if err != nil {
		t.Fatal(err)
	}
	wantErrorContains(t, "Serve", r.Serve(t.Context(), s, lis), "MaxConcurrentStreams", "MaxRecvMsgSize", "test.Plain",
		"/First", "/Second", "/One", "/Two", "Unary", "WithAdvertiseAddr", "WithInsecurePeers")
}

func TestNewFailsWithCanceledContext(t *testing.T) {
	t.Parallel()
	ctx, cancel := context.WithCancelCause(t.Context())
	why := errors.New("the process ends")
	cancel(why)
	r, err := replica.New(ctx, "etcd://127.0.0.1:1/greeter", replica.Stateless(), replica.WithName("a"))
	if r != nil || !errors.Is(err, why) {
		t.Errorf("New = %v, %v; want an error that wraps the context's cause", r, err)
	}
}

// A replica that listens on a wildcard address such as ":50051" must not publish that address.
func TestPublishedAddressesCanBeDialled(t *testing.T) {
	t.Parallel()
	for name, tt := range map[string]struct {
		clients, peers string // listen addresses; an empty peers selects the default
		opts           []replica.Option
		addr, peerAddr string // expected addresses; empty means the listener's address
		substr         []string
	}{
		"all addresses": {clients: ":0", substr: []string{"replica.WithAdvertiseAddr", "[::]"}},
		"all of IPv4":   {clients: "0.0.0.0:0", substr: []string{"replica.WithAdvertiseAddr", "wildcard address"}},
		"Advertise": {
			clients: ":0", opts: []replica.Option{replica.WithAdvertiseAddr("host1:50051")}, addr: "host1:50051",
			peerAddr: "host1:",
		},
		"Advertise, IPv6": {
			clients: ":0", opts: []replica.Option{replica.WithAdvertiseAddr("[fd00::1]:50051")},
			addr:     "[fd00::1]:50051",
			peerAddr: "[fd00::1]:",
		},
		"both advertised": {
			clients: ":0", peers: ":0",
			opts: []replica.Option{replica.WithAdvertiseAddr("host1:1"), replica.WithAdvertisePeerAddr("host2:2")},
			addr: "host1:1", peerAddr: "host2:2",
		},
		"all addresses for peers": {clients: "127.0.0.1:0", peers: "0.0.0.0:0", peerAddr: "127.0.0.1:"},
		"one address":             {clients: "127.0.0.1:0", peers: "127.0.0.1:0"},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			ctx, cancel := context.WithCancel(t.Context())
			defer cancel()
			store := memory.NewStore()
			lis, err := net.Listen("tcp", tt.clients)
			if err != nil {
				t.Skip(err) // IPv6 is unavailable
			}
			own := ""
			opts := append([]replica.Option{replica.WithName("a"), replica.WithStore(store.Client("g")),
				replica.WithInsecurePeers()}, tt.opts...)
			if tt.peers != "" {
				peers, err := net.Listen("tcp", tt.peers)
				if err != nil {
					t.Fatal(err)
				}
				own = peers.Addr().String()
				opts = append(opts, replica.WithPeerListener(peers, nil, nil))
			}
			r, err := replica.New(ctx, "etcd:///g", replica.Stateless(), opts...)
			if err != nil {
				t.Fatal(err)
			}
			ended := make(chan error, 1)
			go func() { ended <- r.Serve(ctx, grpc.NewServer(interceptor.ServerOptions(r)...), lis) }()
			published := make(chan election.Replica, 1)
			go func() {
				for view := range store.Client("g").Watch(ctx) {
					if m, ok := view.Replica("a"); ok {
						published <- m
						return
					}
				}
			}()
			select {
			case m := <-published:
				cancel()
				if err := <-ended; err != nil {
					t.Error(err)
				}
				if tt.substr != nil {
					t.Fatalf("replica registered as %+v, want Serve to fail", m)
				}
				is := func(what, got, want, own string) {
					host, _, _ := net.SplitHostPort(want)
					gotHost, port, err := net.SplitHostPort(got)
					switch {
					case want == "" && got != own, want != "" &&
						(gotHost != host || err != nil || port == "0" || port == ""),
						len(want) > 0 && want[len(want)-1] != ':' && got != want:
						t.Errorf("address published for %s = %q, want %q", what, got, want+own)
					}
				}
				is("clients", m.Addr, tt.addr, lis.Addr().String())
				is("peers", m.PeerAddr, tt.peerAddr, own)
			case err := <-ended:
				if tt.substr == nil {
					t.Fatal(err)
				}
				wantErrorContains(t, name, err, tt.substr...)
				if len(store.State("g").Replicas) > 0 {
					t.Error("replica registered although Serve failed")
				}
			}
		})
	}
}

// In a URL, an IPv6 address needs brackets, and its zone must be escaped.
func TestIPv6AddressesWork(t *testing.T) {
	t.Parallel()
	for _, host := range []string{"::1", "::1%lo"} {
		t.Run(host, func(t *testing.T) { failOverAt(t, host) })
	}
}

// failOverAt forms a group that listens on ::1 and advertises host, and stops its primary.
func failOverAt(t *testing.T, host string) {
	store := memory.NewStore()
	ctx, cancel := context.WithCancel(t.Context())
	defer cancel()
	views := store.Client("test").Watch(ctx)
	stop := map[string]func(){}
	for i, name := range []string{"a", "b"} {
		lis, err := net.Listen("tcp", "[::1]:0")
		if err != nil {
			t.Skip(err)
		}
		_, port, _ := net.SplitHostPort(lis.Addr().String())
		j := &recorder{}
		r, err := replica.New(ctx, "etcd:///test", replica.State(j), replica.WithName(name),
			replica.WithStore(store.Client("test")), replica.WithAdvertiseAddr(net.JoinHostPort(host, port)))
		if err != nil {
			t.Fatal(err)
		}
		server := grpc.NewServer(interceptor.ServerOptions(r)...)
		r.Registrar(server).RegisterService(&recorderDesc, j)
		ended := make(chan error, 1)
		go func() { ended <- r.Serve(ctx, server, lis) }()
		stop[name] = func() {
			if err := r.Stop(context.Background()); err != nil {
				t.Error(err)
			}
		}
		for view := range views {
			if len(view.InSync) == i+1 {
				break
			}
		}
		t.Cleanup(func() {
			if err := <-ended; err != nil {
				t.Error(err)
			}
		})
	}
	p := &testEnv{t: t, store: store}
	conn := p.dialTCP()
	mustWrite(t, conn, "first")
	stop["a"]()
	mustWrite(t, conn, "second")
	if !slices.ContainsFunc(store.State("test").InSync, func(m election.Member) bool { return m.Name == "b" }) {
		t.Errorf("in-sync set = %v, want it to include b", store.State("test").InSync)
	}
}
