//go:build !noetcd

package main

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"log/slog"
	"net"
	"os"
	"path/filepath"
	"regexp"
	"slices"
	"strings"
	"testing"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/credentials"
	"google.golang.org/grpc/metadata"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/types/known/emptypb"
	"google.golang.org/protobuf/types/known/typepb"

	"github.com/understudy-rpc/understudy"
	"github.com/understudy-rpc/understudy/election"
	"github.com/understudy-rpc/understudy/interceptor"
	"github.com/understudy-rpc/understudy/internal/testutil/testservice"
	pb "github.com/understudy-rpc/understudy/proto/understudy/v1"
	"github.com/understudy-rpc/understudy/replica"
)

// An item's Name is its key.
type item = typepb.Field

var items, reminder = understudy.NewTable[*item]("items"), understudy.NewTimer("reminder")

// addItems puts Number rows below the key.
func addItems(_ any, ctx context.Context, in *item) (*item, error) {
	if in.GetNumber() < 0 {
		return nil, status.Error(codes.OutOfRange, "negative")
	}
	for i := range in.GetNumber() {
		items.Put(ctx, understudy.Key(in.GetName(), i), &item{Number: i})
	}
	return in, nil
}

func listItems(_ any, stream grpc.ServerStream) error {
	in := new(item)
	err := stream.RecvMsg(in)
	for _, row := range items.Scan(stream.Context(), understudy.Path(in.GetName())) {
		if err == nil {
			err = stream.SendMsg(row)
		}
	}
	return err
}

var shopDesc = testservice.Describe("test.Shop", testservice.Unary("Add", addItems),
	testservice.Unary("Post", func(_ any, ctx context.Context, in *item) (*emptypb.Empty, error) {
		items.Put(ctx, understudy.Path(in.GetName()+"/\xff"), in)
		return new(emptypb.Empty), nil
	}).OneWay(),
	testservice.Unary("Remind", func(_ any, ctx context.Context, in *item) (*item, error) {
		reminder.Set(ctx, understudy.Path(in.GetName()), understudy.Now(ctx).Add(time.Hour))
		return new(item), nil
	}),
	testservice.Unary("Count", func(_ any, ctx context.Context, in *item) (*item, error) {
		for range items.Scan(ctx, "") {
			in.Number++
		}
		return in, nil
	}).ReadOnly(),
	testservice.Streaming[any, *item, *item]("List", false, true, listItems).ReadOnly(),
	testservice.Streaming[any, *item, *item]("Sum", true, false, func(_ any, stream grpc.ServerStream) error {
		in := new(item)
		sum := new(item)
		for stream.RecvMsg(in) == nil {
			sum.Number += in.GetNumber()
		}
		return stream.SendMsg(sum)
	}).ReadOnly())

func must(t *testing.T, err error) {
	t.Helper()
	if err != nil {
		t.Fatal(err)
	}
}

func startShop(t *testing.T, etcd string, opts ...replica.Option) {
	for _, method := range []string{"Add", "Post", "List"} {
		opts = append(opts, replica.WithKey("/test.Shop/"+method, "name..."))
	}
	serveShop(t, etcd, replica.Tables(items), opts)
}

func serveShop(t *testing.T, etcd string, kind replica.Kind, opts []replica.Option, server ...grpc.ServerOption) {
	r, err := replica.New(t.Context(), "etcd://"+etcd+"/shop", kind, append(opts,
		replica.WithDeterministic(), replica.WithoutContextValues(),
		replica.WithName("r"), replica.WithDevelopment(), replica.WithLogger(slog.New(slog.DiscardHandler)))...)
	must(t, err)
	s := grpc.NewServer(append(interceptor.ServerOptions(r), server...)...)
	r.Registrar(s).RegisterService(&shopDesc, struct{}{})
	if server != nil {
		replica.RegisterTimers(r.Registrar(s), reminder.Handle(func(context.Context, understudy.Path) error {
			return nil
		}))
	}
	lis, err := net.Listen("tcp", "127.0.0.1:0")
	must(t, err)
	go func() { _ = r.Serve(context.Background(), s, lis) }()
	t.Cleanup(func() { _ = r.Stop(context.Background()) })
	must(t, r.Ready(t.Context()))
}

func TestReadRowsAndCall(t *testing.T) {
	t.Parallel()
	etcd, stop, err := startEtcd(t.Context(), "127.0.0.1:0", t.TempDir())
	must(t, err)
	t.Cleanup(stop)
	args := func(line string) []string { return append(strings.Fields(line), "--etcd", etcd, "--timeout", "1m") }
	want := func(code int, pattern, line string) {
		t.Helper()
		wantOutput(t, code, pattern, args(line)...)
	}
	keys := func(line string) (keys []string) {
		t.Helper()
		code, out, errOut := ctl(args(line)...)
		for line := range strings.Lines(out) {
			var r row
			must(t, json.Unmarshal([]byte(line), &r))
			keys = append(keys, r.Key)
		}
		if code != exitOK {
			t.Fatalf("%s: %s", line, errOut)
		}
		return keys
	}
	const total, seventh = 1240, `^{"key":"k0/00000000000000000007","value":{"number":7}}\n$`
	var all []string
	wantRows := func(source string) {
		t.Helper()
		want(exitOK, `{"table":"items","type":"google.protobuf.Field","rows":1240,"bytes":\d+}\n`, "tables "+source)
		want(exitOK, seventh, "get "+source+" items k0/#7")
		want(exitFailed, "has no row", "get "+source+" items k0")
		want(exitFailed, `no table "item"; it has items`, "scan "+source+" item")
		want(exitOK, `^{"key":"k1/0+3".*4.*\nmore rows follow; pass --after "k1 / #4"`,
			"scan "+source+" items k1 --after k1/#2 --limit 2")
		want(exitOK, `^[^\n]*\n$`, "scan "+source+" items k1 --after k1/#18 --limit 1")
		want(exitFailed, `is not below "k1"`, "scan "+source+" items k1 --after #18")
		first := keys("scan " + source + " items --limit 30")
		got := append(first, keys("scan "+source+" items --limit 0 --after "+first[29])...)
		if all == nil {
			all = got
		}
		if !slices.Equal(got, all) || len(slices.Compact(slices.Sorted(slices.Values(got)))) != total {
			t.Errorf("%s: got %d keys, want %d distinct ones, always in the same order", source, len(got), total)
		}
	}

	startShop(t, etcd)
	for i, n := range []int{1100, 20, 20, 20, 20, 20, 20, 20} {
		request := fmt.Sprintf(`{"name":"k%d","number":%d}`, i, n)
		want(exitOK, fmt.Sprintf(`^{"number":%d,"name":"k%d"}\n$`, n, i), "call shop Add "+request)
	}
	wantRows("shop")
	wantRows("shop --replica r")
	dir := t.TempDir()
	want(exitOK, "", "snapshot save shop "+filepath.Join(dir, "file"))
	wantRows("--snapshot " + filepath.Join(dir, "file"))
	want(exitFailed, "no snapshot in .* has slot 0", "tables --snapshot "+dir)
	want(exitFailed, "not an Understudy snapshot", "tables --snapshot main.go")

	startShop(t, etcd, replica.WithShard("s2"))
	want(exitOK, "", "shards init shop --yes")
	want(exitOK, "", "shards move shop shop.s2 --key k1 --key k2 --slots 1000-1100")
	wantRows("shop")
	want(exitOK, "", "shards save shop "+filepath.Join(dir, "shards"))
	wantRows("--snapshot " + filepath.Join(dir, "shards"))
	want(exitFailed, "belongs to another shard", "get --snapshot "+dir+"/shards/shop.snap items k1/#7")
	want(exitOK, `^{"key":"k1/0+7"`, "get shop.s2 items k1/7") // the other meanings are in other slots

	t.Log("slots move during a scan")
	g, err := (&globalFlags{etcd: []string{etcd}, prefix: election.DefaultPrefix, timeout: time.Minute}).open("shop")
	must(t, err)
	defer g.close()
	var visited []string
	must(t, g.eachGroup(t.Context(), func(g *group) error { visited = append(visited, g.name); return nil }))
	want(exitOK, "^no dead letters", "dead-letters list shop")
	if !slices.Equal(visited, []string{"shop", "shop.s2"}) {
		t.Errorf("dead-letters reads the groups %q, want both shards", visited)
	}
	live := &liveSource{group: g}
	defer live.close()
	var got []string
	_, err = scanRows(t.Context(), live, &pb.InspectRequest{Table: "items"}, 0, func(r row) error {
		got = append(got, r.Key)
		if len(got) == 1 {
			want(exitOK, "", "shards move shop shop.s2 --key k0 --key k3 --key k4 --key k5")
		}
		return nil
	})
	if err != nil || !slices.Equal(got, all) {
		t.Errorf("got %d of %d keys, or another order: %v", len(got), total, err)
	}

	for line, pattern := range map[string]string{
		`Shop/Add {"name":"k1","number":1}`:         `^{"number":1,"name":"k1"}\n$`,
		`/test.Shop/List {"name":"k2"}`:             `^{}\n{"number":1}\n.*{"number":19}\n$`,
		`Count --group shop`:                        `^{"number":\d+}\n$`,
		`Sum {"number":1}{"number":2} --group shop`: `^{"number":3}\n$`,
	} {
		want(exitOK, pattern, "call shop "+line)
	}
	want(exitOK, `^{}\n$`, `call shop Post {"name":"k2"}`)
	want(exitOK, `^{"keyBase64":"azIv/w==","keyText":"k2 / [^,]*","value":{"name":"k2"}}\n$`,
		"scan shop items k2 --after k2/#19")
	want(exitFailed, "OutOfRange: negative", `call shop Add {"name":"k1","number":-1}`)
	want(exitFailed, `FailedPrecondition: .*has no key.*name a group with --group\n$`, "call shop Count")
	want(exitFailed, regexp.QuoteMeta(`"dd" does not identify one of the methods /test.Shop/Add,`), "call shop dd")
	want(exitUsage, `unknown field "nam"`, `call shop Add {"nam":"k1"}`)
	want(exitUsage, "got several JSON values", `call shop Add {}{}`)
}

// ownState is the state of a service without tables.
type ownState struct{}

func (ownState) Snapshot() (func(io.Writer) error, error) {
	return func(io.Writer) error { return nil }, nil
}
func (ownState) Restore(io.Reader) error { return nil }

func TestCallWithTLSAndReadTimersWithoutTables(t *testing.T) {
	t.Parallel()
	etcd, stop, err := startEtcd(t.Context(), "127.0.0.1:0", t.TempDir())
	must(t, err)
	t.Cleanup(stop)
	want := func(code int, pattern, line string) {
		t.Helper()
		wantOutput(t, code, pattern, append([]string{"--etcd", etcd, "--timeout", "1m"}, strings.Fields(line)...)...)
	}
	config, dir := selfSigned(t)
	authenticate := func(ctx context.Context, req any, _ *grpc.UnaryServerInfo, next grpc.UnaryHandler) (any, error) {
		if !slices.Equal(metadata.ValueFromIncomingContext(ctx, "user"), []string{"ada", "b=c"}) {
			return nil, status.Error(codes.Unauthenticated, "unknown user")
		}
		return next(ctx, req)
	}
	creds := credentials.NewTLS(config)
	serveShop(t, etcd, replica.State(ownState{}), []replica.Option{withPeerTLS(t, creds)}, grpc.Creds(creds),
		grpc.ChainUnaryInterceptor(authenticate))
	call := `call shop Remind {"name":"18446744073709551615"} --tls ` + dir
	want(exitFailed, "Unauthenticated: unknown user", call)
	want(exitOK, `^{}\n$`, call+" --header user=ada --header User=b=c")
	file := filepath.Join(t.TempDir(), "file")
	want(exitOK, "", "snapshot save shop "+file+" --tls "+dir)
	want(exitOK, `"dueUs".*"dueAt":"2\d{3}-`,
		"get --snapshot "+file+" understudy.timer.reminder #18446744073709551615")
}

func TestTimerKeysAreText(t *testing.T) {
	t.Parallel()
	for timer, want := range map[string]string{
		`{"dueUs":"1"}`:                        `{"dueUs":"1"}`,
		`{"dueUs":"1","keys":["YS9i","Yw=="]}`: `{"dueUs":"1","keys":["a/b","c"]}`,
		`{"keys":["YS9i","/w=="]}`:             `{"keysBase64":["YS9i","/w=="]}`,
	} {
		if got := withTextKeys([]byte(timer)); string(got) != want {
			t.Errorf("withTextKeys(%s) = %s, want %s", timer, got, want)
		}
	}
}

func TestCallOfAnInternalMethodIsDenied(t *testing.T) {
	t.Parallel()
	etcd, stop, err := startEtcd(t.Context(), "127.0.0.1:0", t.TempDir())
	must(t, err)
	t.Cleanup(stop)
	startShop(t, etcd, replica.WithInternal("/test.Shop/Post"))
	want := func(code int, pattern string, args ...string) {
		t.Helper()
		wantOutput(t, code, pattern, append(args, "--etcd", etcd, "--timeout", "1m")...)
	}
	want(exitFailed, "is internal", "call", "shop", "Post", `{"name":"k"}`)
	want(exitOK, `^{}\n$`, "call", "shop", "Count", "{}")
}

func TestCallReadsItsInputOnlyOnRequest(t *testing.T) {
	t.Parallel()
	etcd, stop, err := startEtcd(t.Context(), "127.0.0.1:0", t.TempDir())
	must(t, err)
	t.Cleanup(stop)
	startShop(t, etcd, replica.WithPrincipal(replica.Anonymous))
	want := func(pattern, line, input string) {
		t.Helper()
		path := filepath.Join(t.TempDir(), "input")
		must(t, os.WriteFile(path, []byte(input), 0o600))
		file, err := os.Open(path)
		must(t, err)
		defer file.Close()

		var out strings.Builder
		root := newRoot()
		root.SetArgs(append(strings.Fields("call shop "+line), "--etcd", etcd, "--timeout", "1m"))
		root.SetIn(file)
		root.SetOut(&out)
		root.SetErr(&out)
		err = root.ExecuteContext(t.Context())
		wantMatch(t, errors.New(out.String()+fmt.Sprint(err)), pattern)
	}

	const two = `{"name":"a","number":1}` + "\n" + `{"name":"b","number":2}` + "\n"
	want(`standard input is ignored; .*\n{}\n<nil>$`, "Count", two)
	want(`^{}\n<nil>$`, "Count {}", two)
	want(`^{"number":3}\n<nil>$`, "Sum -", two)
	want(`^--skip requires`, "Sum - --skip 1", two)
	want(`got several JSON values`, "List -", two)
	want(`^an idempotency key identifies one call`, "Add - --header Idempotency-Key=k", two)
	want(`^{}\n<nil>$`, "Count -", "{}")
	want(`^{"name":"a"}\n<nil>$`, "Add - --header idempotency-key=k", `{"name":"a"}`)

	// The failure of a one-way call belongs to its own line.
	want(`^{}\n{}\nline 3: InvalidArgument.*--skip 1-2$`, "Post - --parallel 8", two+`{"name":""}`)
	want(`^{"number":2}\n<nil>$`, "Count -", "{}")
}
