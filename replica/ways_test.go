package replica_test

import (
	"context"
	"errors"
	"fmt"
	"go/ast"
	"go/parser"
	gotoken "go/token"
	"maps"
	"path/filepath"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/metadata"
	"google.golang.org/grpc/peer"
	"google.golang.org/grpc/stats"
	"google.golang.org/grpc/status"
	"google.golang.org/grpc/tap"
	"google.golang.org/protobuf/types/known/emptypb"
	"google.golang.org/protobuf/types/known/wrapperspb"

	"github.com/understudy-rpc/understudy"
	"github.com/understudy-rpc/understudy/internal/testutil/fakeload"
	"github.com/understudy-rpc/understudy/internal/testutil/testservice"
	"github.com/understudy-rpc/understudy/replica"
	"github.com/understudy-rpc/understudy/transport"
	"github.com/understudy-rpc/understudy/understudytest"
	"github.com/understudy-rpc/understudy/understudytest/simnet"
)

// TestEveryWayAppliesEveryCheck runs the product of two tables, and neither can exempt a cell.
// TestEveryEntryPointHasAWay fails if package frontend reaches a handler in a way that has no row.

// A way is a route from a client to a handler.
type way struct {
	name   string
	via    string // the function of package frontend that reaches the handler or its logged reply
	method string

	load        fakeload.Func // nil for a quiet primary
	multiplexed bool          // the first attempt
	stock       []int         // the replica that a stock client calls; nil for a library client
	local       bool          // that replica multiplexes the call on its stream to itself
	detached    bool          // the client cannot reach a backup, so its reads are ordered
	passive     bool          // replica 2 is passive
	values      bool          // an interceptor sets a context value
	tokens      bool          // the client has per-RPC credentials, also on its session stream

	// The call has an earlier attempt if one of these is set.
	fault func(*understudytest.Cluster) // strikes while the handler runs
	keyed bool                          // the client calls twice with one idempotency key
}

func (w way) repeats() bool { return w.fault != nil || w.keyed }

func breakConnection(c *understudytest.Cluster) { c.Network().Reset("client", "replica0") }
func killPrimary(c *understudytest.Cluster)     { c.Kill(0) }

var ways = []way{
	{name: "RPC", via: "order", method: vaultWrite},
	{name: "read", via: "executeRead", method: vaultRead},
	{name: "ordered read", via: "executeRead", method: vaultRead, detached: true},
	{name: "one-way", via: "order", method: vaultPost},
	{name: "stream", via: "deliver", method: vaultFollow},
	{name: "read stream", via: "serveReadOnly", method: vaultWatch},

	{name: "multiplexed", via: "order", method: vaultWrite, multiplexed: true, load: fakeload.Busy},
	{name: "multiplexed read", via: "executeRead", method: vaultRead, multiplexed: true, load: fakeload.Busy},
	{name: "multiplexed one-way", via: "order", method: vaultPost, multiplexed: true, load: fakeload.Busy},
	{name: "multiplexed at a crowded primary", via: "order", method: vaultWrite, multiplexed: true,
		load: fakeload.Crowded},
	{name: "multiplexed repeat by key", via: "order", method: vaultWrite, multiplexed: true, load: fakeload.Busy,
		keyed: true},

	{name: "multiplexed with a token", via: "order", method: vaultWrite, multiplexed: true, load: fakeload.Busy,
		tokens: true},
	{name: "multiplexed read with a token", via: "executeRead", method: vaultRead, multiplexed: true,
		load: fakeload.Busy, tokens: true},
	{name: "multiplexed one-way with a token", via: "order", method: vaultPost, multiplexed: true,
		load: fakeload.Busy, tokens: true},
	{name: "multiplexed with a token, then a failover", via: "repeat", method: vaultWrite, multiplexed: true,
		load: fakeload.Busy, tokens: true, fault: killPrimary},

	{name: "repeated attempt", via: "repeat", method: vaultWrite, fault: breakConnection},
	{name: "repeated multiplexed", via: "repeat", method: vaultWrite, multiplexed: true, load: fakeload.Busy,
		fault: breakConnection},
	{name: "repeated one-way", via: "repeat", method: vaultPost, fault: breakConnection},
	{name: "retry after failover", via: "repeat", method: vaultWrite, fault: killPrimary},
	{name: "multiplexed, then a failover", via: "repeat", method: vaultWrite, multiplexed: true, load: fakeload.Busy,
		fault: killPrimary},
	{name: "repeat by key", via: "order", method: vaultWrite, keyed: true},
	{name: "resumed stream", via: "attach", method: vaultFollow, fault: breakConnection},
	{name: "stream after failover", via: "attach", method: vaultFollow, fault: killPrimary},
	{name: "resumed read stream", via: "serveReadOnly", method: vaultWatch, fault: breakConnection},

	{name: "stock at primary", via: "serve", method: vaultWrite, stock: []int{0}, local: true},
	{name: "stock at a crowded primary", via: "serve", method: vaultWrite, stock: []int{0}, local: true,
		load: fakeload.Crowded},
	{name: "stock at primary with a token", via: "serve", method: vaultWrite, stock: []int{0}, local: true,
		tokens: true},
	{name: "stock repeat by key at primary", via: "serve", method: vaultWrite, stock: []int{0}, local: true,
		keyed: true},
	{name: "stock stream at primary", via: "serveStockStream", method: vaultFollow, stock: []int{0}},
	{name: "stock at backup", via: "serve", method: vaultWrite, stock: []int{1}},
	{name: "stock repeat by key", via: "serve", method: vaultWrite, stock: []int{1}, keyed: true},
	{name: "stock stream", via: "serveStockStream", method: vaultFollow, stock: []int{1}},
	{name: "stock read at primary", via: "serve", method: vaultRead, stock: []int{0}, local: true},
	{name: "stock read with values at primary", via: "serve", method: vaultRead, stock: []int{0}, local: true,
		values: true},
	{name: "stock read at backup", via: "serve", method: vaultRead, stock: []int{1}},
	{name: "stock read at a busy primary", via: "serve", method: vaultRead, stock: []int{1}, load: fakeload.Busy},
	{name: "stock read with values", via: "serve", method: vaultRead, stock: []int{1}, values: true},
	{name: "stock read at passive", via: "serve", method: vaultRead, stock: []int{2}, values: true, passive: true},
	{name: "stock read stream", via: "serveStockStream", method: vaultWatch, stock: []int{1}},
	{name: "stock read stream with values", via: "serveStockStream", method: vaultWatch, stock: []int{1}, values: true},
	{name: "stock read stream at passive", via: "serveStockStream", method: vaultWatch, stock: []int{2}, values: true,
		passive: true},
}

var checks = map[string]func(*testing.T, way){
	"handler sees the verified caller": func(t *testing.T, w way) {
		e := newWayEnv(t, w, policy{})
		before := e.c.Replica(0).Status().Counters.Multiplexed
		e.wantReply(e.call(asUser(t, "ada")), "secret")
		if w.local && e.c.Replica(0).Status().Counters.Multiplexed == before {
			t.Error("the primary has not multiplexed its own stock call")
		}
		for _, v := range e.visits() {
			if v.principal != "ada" || v.user != "ada" || v.peer != "" && v.peer != "client" {
				t.Errorf("the handler saw %+v, want ada at host client", v)
			}
		}
		if w.multiplexed && !e.multiplexed.Load() {
			t.Error("the call was not multiplexed")
		}
	},
	"call does not inherit an earlier principal": func(t *testing.T, w way) {
		e := newWayEnv(t, w, policy{})
		e.wantReply(e.send(asUser(t, "eve")), "secret")
		time.Sleep(2 * handlerTime) // the backups execute it too
		earlier := len(e.visits())

		e.wantReply(e.call(asUser(t, "ada")), "secret")
		for _, v := range e.visits()[earlier:] {
			if v.principal != "ada" {
				t.Errorf("the handler saw %+v, want ada", v)
			}
		}
	},
	"interceptors see the caller's peer": func(t *testing.T, w way) {
		e := newWayEnv(t, w, policy{admit: func(ctx context.Context) (context.Context, error) {
			if host := peerHost(ctx); host != "client" {
				t.Errorf("the interceptor's peer is %q", host)
			}
			return ctx, nil
		}})
		e.wantReply(e.call(asUser(t, "ada")), "secret")
	},
	"filter replaces the reply": func(t *testing.T, w way) {
		e := newWayEnv(t, w, policy{filter: func(string, *wrapperspb.StringValue) *wrapperspb.StringValue {
			return wrapperspb.String("redacted")
		}})
		e.wantReply(e.call(asUser(t, "ada")), "redacted")
	},
	// The filter is not idempotent, so it would show a change to the state or to the logged reply.
	"filter changes the reply in place": func(t *testing.T, w way) {
		e := newWayEnv(t, w, policy{filter: func(request string, m *wrapperspb.StringValue) *wrapperspb.StringValue {
			m.Value = fmt.Sprintf("%d bytes for %s", len(m.Value), request)
			return m
		}})
		e.wantReply(e.call(asUser(t, "ada")), "6 bytes for x")
	},
	"filter changes the header and the trailer": func(t *testing.T, w way) {
		e := newWayEnv(t, w, policy{filterMetadata: func(md metadata.MD) metadata.MD {
			if hint := md["hint"]; hint != nil {
				return metadata.Pairs("hint", fmt.Sprint(len(hint[0]), " bytes"))
			}
			return md
		}})
		r := e.call(asUser(t, "ada"))
		e.wantReply(r, "secret")
		if want := []string{"6 bytes"}; w.method != vaultPost &&
			(!slices.Equal(r.header["hint"], want) || !slices.Equal(r.trailer["hint"], want)) {
			t.Errorf("got the header %q and the trailer %q, want %q", r.header["hint"], r.trailer["hint"], want)
		}
	},
	"filter replaces the error": func(t *testing.T, w way) {
		e := newWayEnv(t, w, policy{filterError: func(error) error { return status.Error(codes.NotFound, "redacted") }})
		e.request = failing
		err := e.call(asUser(t, "ada")).err
		if st := status.Convert(err); err == nil || strings.Contains(fmt.Sprint(st.Message(), st.Details()), "secret") {
			t.Errorf("got %v with details %v, want a redacted error", err, st.Details())
		}
	},
	"interceptor reads the request first": func(t *testing.T, w way) {
		e := newWayEnv(t, w, policy{readAhead: true})
		e.wantReply(e.call(asUser(t, "ada")), "secret")
	},
	"interceptor rejects the last attempt": func(t *testing.T, w way) {
		var revoked atomic.Bool
		e := newWayEnv(t, w, policy{admit: func(ctx context.Context) (context.Context, error) {
			if revoked.Load() {
				return nil, status.Error(codes.Unauthenticated, "revoked")
			}
			return ctx, nil
		}})
		e.beforeLastAttempt = func() { revoked.Store(true) }
		e.wantDenied(e.call(asUser(t, "ada")))
	},
	"last attempt has another principal": func(t *testing.T, w way) {
		e := newWayEnv(t, w, policy{})
		e.beforeLastAttempt = func() { e.actual.Store("eve") }
		r := e.call(asUser(t, "ada"))
		if r.err != nil {
			e.wantDenied(r)
		} else if v := e.visits(); v[len(v)-1].principal != "eve" { // eve may make a call of her own
			t.Errorf("eve received %q from a handler that saw %+v", r.reply, v)
		}
	},
	"interceptor overwrites replicated metadata": func(t *testing.T, w way) {
		e := newWayEnv(t, w, policy{admit: func(ctx context.Context) (context.Context, error) {
			md, _ := metadata.FromIncomingContext(ctx)
			md.Set("x-user", userOf(md))
			return metadata.NewIncomingContext(ctx, md), nil
		}})
		e.call(metadata.AppendToOutgoingContext(t.Context(), "x-login", "eve", "x-user", "ada"))
		for _, v := range e.visits() {
			if v.user != "eve" {
				t.Errorf("the handler saw %+v, but the interceptor set the user eve", v)
			}
		}
	},
	"reserved metadata is dropped": func(t *testing.T, w way) {
		reserved := []string{"content-type", "user-agent", "te", "grpc-status", "grpc-timeout", "host"}
		e := newWayEnv(t, w, policy{admit: func(ctx context.Context) (context.Context, error) {
			for _, key := range reserved {
				if slices.Contains(metadata.ValueFromIncomingContext(ctx, key), "forged") {
					t.Errorf("the interceptor saw the caller's value of %s", key)
				}
			}
			return ctx, nil
		}})
		ctx := asUser(t, "ada")
		for _, key := range reserved {
			ctx = metadata.AppendToOutgoingContext(ctx, key, "forged")
		}
		e.wantReply(e.call(ctx), "secret")
	},
	"header size is limited": func(t *testing.T, w way) {
		e := newWayEnv(t, w, policy{server: grpc.MaxHeaderListSize(4 << 10)})
		e.wantNotExecuted(e.call(metadata.AppendToOutgoingContext(asUser(t, "ada"), "pad", strings.Repeat("x", 4<<10))))
	},
	"request size is limited": func(t *testing.T, w way) {
		e := newWayEnv(t, w, policy{server: grpc.MaxRecvMsgSize(1 << 20)})
		e.request = strings.Repeat("x", 1<<20)
		e.wantNotExecuted(e.call(asUser(t, "ada")))
	},
	"interceptors see only the call's own context": func(t *testing.T, w way) {
		e := newWayEnv(t, w, policy{server: grpc.StatsHandler(new(tagger)),
			admit: func(ctx context.Context) (context.Context, error) {
				if tags, _ := ctx.Value(tagsKey{}).([]string); !slices.Equal(tags, []string{"client", w.method}) {
					t.Errorf("the context has the tags %q, want those of the connection and the call", tags)
				}
				return ctx, nil
			}})
		e.wantReply(e.call(asUser(t, "ada")), "secret")
	},
	"stats handlers see every call": func(t *testing.T, w way) {
		var server, client tagger
		e := newWayEnv(t, w, policy{server: grpc.StatsHandler(&server),
			client: []grpc.DialOption{grpc.WithStatsHandler(&client)}})
		e.beforeLastAttempt = func() { server.succeeded.Clear(); client.succeeded.Clear() }
		e.wantReply(e.call(asUser(t, "ada")), "secret")
		synctest.Wait()
		for side, h := range map[string]*tagger{"server": &server, "client": &client} {
			if _, ok := h.succeeded.Load(w.method); !ok && w.method != vaultFollow && w.method != vaultWatch {
				t.Errorf("the %s's stats handler has not seen the call succeed", side)
			}
		}
		if w.multiplexed && !e.multiplexed.Load() {
			t.Error("the call was not multiplexed")
		}
	},
	"per-RPC credentials are sent with every attempt": func(t *testing.T, w way) {
		var creds rotatingToken
		e := newWayEnv(t, w, policy{client: []grpc.DialOption{grpc.WithPerRPCCredentials(&creds)},
			admit: func(ctx context.Context) (context.Context, error) {
				got := metadata.ValueFromIncomingContext(ctx, "token")
				if want := fmt.Sprint(creds.version.Load()); !slices.Equal(got, []string{want}) {
					t.Errorf("the interceptor saw the token %q, want %s", got, want)
				}
				return ctx, nil
			}})
		e.beforeLastAttempt = func() { creds.version.Add(1) }
		e.wantReply(e.call(asUser(t, "ada")), "secret")
		if w.multiplexed && !e.multiplexed.Load() {
			t.Error("the call was not multiplexed")
		}
	},
	"call has only its own token": func(t *testing.T, w way) {
		e := newWayEnv(t, w, policy{client: []grpc.DialOption{grpc.WithPerRPCCredentials(contextToken{})},
			admit: wantToken(t, "ada's")})
		e.wantReply(e.call(withToken(asUser(t, "ada"), "ada's")), "secret")
		if w.multiplexed && !e.multiplexed.Load() {
			t.Error("the call was not multiplexed")
		}
	},
	"call without a token inherits none": func(t *testing.T, w way) {
		e := newWayEnv(t, w, policy{client: []grpc.DialOption{grpc.WithPerRPCCredentials(contextToken{})},
			admit: wantToken(t)})
		e.wantReply(e.call(withToken(asUser(t, "ada"), "")), "secret")
	},
	"failing credentials stop the call": func(t *testing.T, w way) {
		e := newWayEnv(t, w, policy{client: []grpc.DialOption{grpc.WithPerRPCCredentials(contextToken{})}})
		r := e.call(withTokenFunc(asUser(t, "ada"), func() (string, error) { return "", errors.New("no token") }))
		e.wantNotExecuted(r)
		wantStatus(t, "the call", r.err, codes.Unauthenticated, "no token")
	},
	"tap handle rejects the last attempt": func(t *testing.T, w way) {
		var revoked atomic.Bool
		e := newWayEnv(t, w, policy{server: grpc.InTapHandle(
			func(ctx context.Context, info *tap.Info) (context.Context, error) {
				if revoked.Load() && info.FullMethodName == w.method {
					return nil, status.Error(codes.PermissionDenied, "revoked")
				}
				return ctx, nil
			})})
		e.beforeLastAttempt = func() { revoked.Store(true) }
		if r := e.call(asUser(t, "ada")); !w.repeats() {
			e.wantNotExecuted(r)
		} else if r.err == nil {
			t.Errorf("got %q, want an error", r.reply)
		}
	},
	"session authentication expires": func(t *testing.T, w way) {
		var expired atomic.Bool
		e := newWayEnv(t, w, policy{session: func(context.Context) error {
			if expired.Load() {
				return status.Error(codes.Unauthenticated, "expired")
			}
			return nil
		}})
		expired.Store(true)
		time.Sleep(65 * time.Second)
		e.wantNotExecuted(e.call(asUser(t, "ada")))
	},
}

func TestEveryWayAppliesEveryCheck(t *testing.T) {
	skipIfShort(t)
	t.Parallel()
	for name, check := range checks {
		for _, w := range ways {
			t.Run(name+"/"+w.name, func(t *testing.T) {
				t.Parallel()
				if fakeload.Selected != nil { // the carrier then varies
					w.load = fakeload.Selected
					w.multiplexed = false
				}
				synctest.Test(t, func(t *testing.T) { check(t, w) })
			})
		}
	}
}

// Package frontend must use one of these methods to run a handler, to obtain its outputs, or to
// forward a call.
var entryMethods = []string{"PrepareAndOrder", "Read", "ServeReadStream", "AwaitReply", "Attach", "Begin"}

func TestEveryEntryPointHasAWay(t *testing.T) {
	t.Parallel()
	// These functions use other methods with the same names.
	listed := map[string]bool{
		"serveSession": true, "interceptStream": true, "View": true, "emitBegin": true, "tag": true,
	}
	for _, w := range ways {
		listed[w.via] = true
	}
	found := map[string]bool{}
	files, _ := filepath.Glob("internal/core/frontend/*.go")
	for _, name := range slices.DeleteFunc(files, func(f string) bool { return strings.HasSuffix(f, "_test.go") }) {
		file, err := parser.ParseFile(gotoken.NewFileSet(), name, nil, 0)
		if err != nil {
			t.Fatal(err)
		}
		var function string
		for n := range ast.Preorder(file) {
			if f, ok := n.(*ast.FuncDecl); ok {
				function = f.Name.Name
			} else if s, ok := n.(*ast.SelectorExpr); ok && slices.Contains(entryMethods, s.Sel.Name) {
				found[function] = true
			}
		}
	}
	if !maps.Equal(found, listed) {
		t.Errorf("package frontend reaches handlers in %q, but the table of ways covers %q",
			slices.Sorted(maps.Keys(found)), slices.Sorted(maps.Keys(listed)))
	}
}

const (
	vaultWrite  = "/test.Vault/Write"
	vaultRead   = "/test.Vault/Read"
	vaultPost   = "/test.Vault/Post"
	vaultFollow = "/test.Vault/Follow"
	vaultWatch  = "/test.Vault/Watch"

	warmUp      = "warm-up" // a request that no policy applies to
	failing     = "fail"    // a request for which the handler returns an error
	handlerTime = 100 * time.Millisecond
)

var vaultDesc = testservice.Describe("test.Vault",
	testservice.Unary("Write", (*vault).get), testservice.Unary("Read", (*vault).get).ReadOnly(),
	testservice.Unary("Post", (*vault).post), vaultStream("Follow"), vaultStream("Watch").ReadOnly())

func vaultStream(name string) testservice.Method {
	return testservice.Streaming[*vault, *wrapperspb.StringValue, *wrapperspb.StringValue](name, false, true,
		func(v *vault, stream grpc.ServerStream) error {
			request := new(wrapperspb.StringValue)
			if err := stream.RecvMsg(request); err != nil {
				return err
			}
			reply, err := v.open(stream.Context(), request)
			_ = stream.SetHeader(v.hint())
			stream.SetTrailer(v.hint())
			if err != nil {
				return err
			}
			return stream.SendMsg(reply)
		})
}

// vault is a service whose replies point into its state.
type vault struct {
	recorder
	env    *wayEnv
	secret *wrapperspb.StringValue
}

func (v *vault) open(ctx context.Context, request *wrapperspb.StringValue) (*wrapperspb.StringValue, error) {
	if request.GetValue() != warmUp {
		v.env.mu.Lock()
		v.env.seen = append(v.env.seen, visit{understudy.Principal(ctx),
			strings.Join(metadata.ValueFromIncomingContext(ctx, "x-user"), ","), peerHost(ctx)})
		v.env.mu.Unlock()
		time.Sleep(handlerTime)
	}
	if request.GetValue() == failing {
		st, _ := status.New(codes.FailedPrecondition, v.secret.GetValue()).WithDetails(v.secret)
		return nil, st.Err()
	}
	return v.secret, nil
}

func (v *vault) hint() metadata.MD { return metadata.Pairs("hint", v.secret.GetValue()) }

func (v *vault) get(ctx context.Context, request *wrapperspb.StringValue) (*wrapperspb.StringValue, error) {
	_ = grpc.SetHeader(ctx, v.hint())
	_ = grpc.SetTrailer(ctx, v.hint())
	return v.open(ctx, request)
}

func (v *vault) post(ctx context.Context, request *wrapperspb.StringValue) (*emptypb.Empty, error) {
	_, err := v.open(ctx, request)
	return new(emptypb.Empty), err
}

// visit is what a handler saw of its caller.
type visit struct{ principal, user, peer string }

func peerHost(ctx context.Context) string {
	p, ok := peer.FromContext(ctx)
	if !ok {
		return ""
	}
	host, _, _ := strings.Cut(p.Addr.String(), ":")
	return host
}

func userOf(md metadata.MD) string { return strings.Join(md["x-login"], ",") }

func asUser(t *testing.T, user string) context.Context {
	return metadata.AppendToOutgoingContext(t.Context(), "x-login", user, "x-user", user)
}

// tagger is a stats.Handler that tags each context, and records the methods that have succeeded.
type tagger struct{ succeeded sync.Map }

type tagsKey struct{}

func withTag(ctx context.Context, tag string) context.Context {
	tags, _ := ctx.Value(tagsKey{}).([]string)
	return context.WithValue(ctx, tagsKey{}, append(slices.Clip(tags), tag))
}

func (*tagger) TagConn(ctx context.Context, info *stats.ConnTagInfo) context.Context {
	host, _, _ := strings.Cut(info.RemoteAddr.String(), ":")
	return withTag(ctx, host)
}

func (*tagger) TagRPC(ctx context.Context, info *stats.RPCTagInfo) context.Context {
	return withTag(ctx, info.FullMethodName)
}

func (*tagger) HandleConn(context.Context, stats.ConnStats) {}

func (h *tagger) HandleRPC(ctx context.Context, s stats.RPCStats) {
	if end, ok := s.(*stats.End); ok && end.Error == nil {
		tags := ctx.Value(tagsKey{}).([]string)
		h.succeeded.Store(tags[len(tags)-1], true)
	}
}

// rotatingToken is a credential for the vault only, so the session stream does not reveal it.
type rotatingToken struct{ version atomic.Int64 }

func (c *rotatingToken) GetRequestMetadata(_ context.Context, uri ...string) (map[string]string, error) {
	if !strings.HasSuffix(uri[0], "/test.Vault") {
		return nil, nil
	}
	return map[string]string{"token": fmt.Sprint(c.version.Load())}, nil
}

func (*rotatingToken) RequireTransportSecurity() bool { return false }

// apiKey is a credential that every call and every session stream has.
type apiKey struct{ token }

func (apiKey) GetRequestMetadata(context.Context, ...string) (map[string]string, error) {
	return map[string]string{"x-api-key": "key"}, nil
}

// wantToken returns a policy that expects exactly these tokens of a contextToken.
func wantToken(t *testing.T, want ...string) func(context.Context) (context.Context, error) {
	return func(ctx context.Context) (context.Context, error) {
		if got := metadata.ValueFromIncomingContext(ctx, "authorization"); !slices.Equal(got, want) {
			t.Errorf("the interceptor saw the tokens %q, want %q", got, want)
		}
		return ctx, nil
	}
}

// policy is what the server enforces, for unary and streaming calls alike. All fields are optional.
type policy struct {
	server  grpc.ServerOption
	client  []grpc.DialOption
	session func(context.Context) error // for replica.WithSessionAuth
	admit   func(context.Context) (context.Context, error)
	filter  func(request string, reply *wrapperspb.StringValue) *wrapperspb.StringValue

	filterMetadata func(metadata.MD) metadata.MD
	filterError    func(error) error
	readAhead      bool // the stream interceptor receives the request before it calls the handler
}

// wayEnv is a group and a client that calls it in one way.
type wayEnv struct {
	way
	policy
	t    *testing.T
	c    *understudytest.Cluster
	conn *grpc.ClientConn

	request           string
	beforeLastAttempt func()
	actual            atomic.Value // a string that overrides the authenticated principal
	multiplexed       atomic.Bool  // an attempt was multiplexed

	mu   sync.Mutex // guards seen
	seen []visit
}

func newWayEnv(t *testing.T, w way, p policy) *wayEnv {
	e := &wayEnv{way: w, policy: p, t: t, request: "x", beforeLastAttempt: func() {}}
	server := []grpc.ServerOption{grpc.ChainUnaryInterceptor(e.interceptUnary),
		grpc.ChainStreamInterceptor(e.interceptStream)}
	if p.server != nil {
		server = append(server, p.server)
	}
	client := []transport.Option{transport.WithPrincipal(func(ctx context.Context) string {
		md, _ := metadata.FromOutgoingContext(ctx)
		return userOf(md)
	})}
	e.c = understudytest.New(t, 3, func(s grpc.ServiceRegistrar) replica.Snapshotter {
		v := &vault{env: e, secret: wrapperspb.String("secret")}
		s.RegisterService(&vaultDesc, v)
		return v
	}, understudytest.Level(understudy.Stable), understudytest.Logger(verbose), understudytest.ServerOptions(server...),
		understudytest.ClientOptions(client...), understudytest.EachReplica(e.replicaOptions),
		understudytest.Load(w.load))
	if w.detached {
		e.c.Network().Refuse(simnet.Link{From: "client", To: "replica2"})
	}
	if w.tokens {
		p.client = append(p.client, grpc.WithPerRPCCredentials(apiKey{}))
	}
	if w.stock != nil {
		e.conn = e.c.DialStock("client", w.stock, p.client...)
	} else {
		e.conn = e.c.Dial("client", p.client...)
	}
	// The client learns the methods' options.
	err := e.conn.Invoke(t.Context(), vaultWrite, wrapperspb.String(warmUp), new(wrapperspb.StringValue))
	if err != nil {
		t.Fatal(err)
	}
	time.Sleep(10 * time.Millisecond)
	if w.load != nil && (w.method == vaultRead || w.method == vaultPost) { // obtain a grant for the method
		request := e.request
		e.request = warmUp
		if r := e.send(t.Context()); r.err != nil {
			t.Fatal(r.err)
		}
		e.request = request
	}
	return e
}

func (e *wayEnv) replicaOptions(host string) []replica.Option {
	opts := []replica.Option{replica.WithStockClients(), replica.WithPrincipal(e.principal),
		replica.WithIncomingMetadata("x-user"), replica.WithOneWay(vaultPost)}
	if e.passive && host == "replica2" {
		opts = append(opts, replica.WithPassive(replica.Warm))
	}
	if e.session != nil {
		opts = append(opts, replica.WithSessionAuth(e.session))
	}
	return opts
}

func (e *wayEnv) principal(ctx context.Context) string {
	if name, ok := e.actual.Load().(string); ok {
		return name
	}
	md, _ := metadata.FromIncomingContext(ctx)
	return userOf(md)
}

func (e *wayEnv) enter(ctx context.Context) (context.Context, error) {
	if e.values {
		ctx = context.WithValue(ctx, methodKey{}, "value")
	}
	if e.admit == nil {
		return ctx, nil
	}
	return e.admit(ctx)
}

func (e *wayEnv) interceptUnary(
	ctx context.Context, req any, _ *grpc.UnaryServerInfo, next grpc.UnaryHandler,
) (any, error) {
	request := req.(*wrapperspb.StringValue).GetValue()
	if request == warmUp {
		return next(ctx, req)
	}
	if _, ok := grpc.ServerTransportStreamFromContext(ctx).(interface{ SeqNum() uint64 }); ok {
		e.multiplexed.Store(true)
	}
	ctx, err := e.enter(ctx)
	if err != nil {
		return nil, err
	}
	if e.filterMetadata != nil {
		ctx = grpc.NewContextWithServerTransportStream(ctx,
			filteredTransport{grpc.ServerTransportStreamFromContext(ctx), e.filterMetadata})
	}
	reply, err := next(ctx, req)
	if err != nil && e.filterError != nil {
		return nil, e.filterError(err)
	}
	if err != nil || e.filter == nil || e.method == vaultPost {
		return reply, err
	}
	return e.filter(request, reply.(*wrapperspb.StringValue)), nil
}

func (e *wayEnv) interceptStream(
	srv any, ss grpc.ServerStream, _ *grpc.StreamServerInfo, next grpc.StreamHandler,
) error {
	ctx, err := e.enter(ss.Context())
	if err != nil {
		return err
	}
	if e.values || e.filter != nil || e.admit != nil {
		ss = &policyStream{ServerStream: ss, env: e, ctx: ctx}
	}
	if e.filterMetadata != nil {
		ss = metadataFilter{ss, e.filterMetadata}
	}
	if e.readAhead {
		request, err := testservice.Receive(ss)
		if err != nil {
			return err
		}
		ss = &peekedStream{ServerStream: ss, first: request}
	}
	if err = next(srv, ss); err != nil && e.filterError != nil {
		return e.filterError(err)
	}
	return err
}

// filteredTransport filters the response metadata of a unary call.
type filteredTransport struct {
	grpc.ServerTransportStream
	filter func(metadata.MD) metadata.MD
}

func (s filteredTransport) SetHeader(md metadata.MD) error {
	return s.ServerTransportStream.SetHeader(s.filter(md))
}

func (s filteredTransport) SetTrailer(md metadata.MD) error {
	return s.ServerTransportStream.SetTrailer(s.filter(md))
}

// metadataFilter filters the response metadata of a streaming call.
type metadataFilter struct {
	grpc.ServerStream
	filter func(metadata.MD) metadata.MD
}

func (s metadataFilter) SetHeader(md metadata.MD) error {
	return s.ServerStream.SetHeader(s.filter(md))
}
func (s metadataFilter) SendHeader(md metadata.MD) error {
	return s.ServerStream.SendHeader(s.filter(md))
}
func (s metadataFilter) SetTrailer(md metadata.MD) { s.ServerStream.SetTrailer(s.filter(md)) }

type policyStream struct {
	grpc.ServerStream
	env     *wayEnv
	ctx     context.Context
	request string
}

func (s *policyStream) Context() context.Context { return s.ctx }

func (s *policyStream) RecvMsg(v any) error {
	err := s.ServerStream.RecvMsg(v)
	if err == nil {
		s.request = v.(*wrapperspb.StringValue).GetValue()
	}
	return err
}

func (s *policyStream) SendMsg(v any) error {
	if s.env.filter != nil {
		v = s.env.filter(s.request, v.(*wrapperspb.StringValue))
	}
	return s.ServerStream.SendMsg(v)
}

type outcome struct {
	reply           string
	header, trailer metadata.MD
	err             error
}

// call makes the call with all its attempts.
func (e *wayEnv) call(ctx context.Context) outcome {
	if e.keyed {
		ctx = metadata.AppendToOutgoingContext(ctx, "idempotency-key", "key")
		e.send(ctx)
	}
	if e.fault == nil {
		e.beforeLastAttempt()
		return e.send(ctx)
	}
	var faults sync.WaitGroup
	defer faults.Wait()
	faults.Go(func() {
		time.Sleep(handlerTime / 2)
		e.beforeLastAttempt()
		e.fault(e.c)
	})
	return e.send(ctx)
}

func (e *wayEnv) send(ctx context.Context) (r outcome) {
	ctx, cancel := context.WithTimeout(ctx, 5*time.Second)
	defer cancel()
	if e.method != vaultFollow && e.method != vaultWatch {
		reply := new(wrapperspb.StringValue)
		r.err = e.conn.Invoke(ctx, e.method, wrapperspb.String(e.request), reply, grpc.Header(&r.header),
			grpc.Trailer(&r.trailer))
		r.reply = reply.GetValue()
		if r.err == nil && e.method == vaultPost {
			r.err = transport.Flush(ctx, e.conn)
		}
		return r
	}
	stream, err := e.conn.NewStream(ctx, &grpc.StreamDesc{ServerStreams: true}, e.method)
	if err != nil {
		return outcome{err: err}
	}
	_ = testservice.Send(stream, e.request) // Receive returns the status
	_ = stream.CloseSend()
	r.reply, r.err = testservice.Receive(stream)
	if r.err == nil {
		_, _ = testservice.Receive(stream) // the trailer follows the end
		r.header, _ = stream.Header()
		r.trailer = stream.Trailer()
	}
	return r
}

func (e *wayEnv) visits() []visit {
	e.mu.Lock()
	defer e.mu.Unlock()
	return slices.Clone(e.seen)
}

func (e *wayEnv) wantReply(r outcome, want string) {
	e.t.Helper()
	if e.method == vaultPost {
		want = ""
	}
	if r.err != nil || r.reply != want || len(e.visits()) == 0 {
		e.t.Errorf("got %q, %v after %d executions; want %q", r.reply, r.err, len(e.visits()), want)
	}
}

func (e *wayEnv) wantNotExecuted(r outcome) {
	e.t.Helper()
	time.Sleep(time.Second)
	if v := e.visits(); r.err == nil || len(v) > 0 {
		e.t.Errorf("got %q, %v after %d executions; want an error and none", r.reply, r.err, len(v))
	}
}

// wantDenied checks that the last attempt failed. If an earlier one was executed, the error must
// not invite the caller to make a new call.
func (e *wayEnv) wantDenied(r outcome) {
	e.t.Helper()
	switch {
	case !e.repeats():
		e.wantNotExecuted(r)
	case r.err == nil:
		e.t.Errorf("got %q, want an error", r.reply)
	case e.method == vaultWrite && !e.keyed:
		wantStatus(e.t, "the call", r.err, codes.Unknown, "was executed")
	}
}
