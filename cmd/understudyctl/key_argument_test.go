package main

import (
	"context"
	"encoding/base64"
	"encoding/json"
	"log/slog"
	"math/rand/v2"
	"net"
	"net/url"
	"os/exec"
	"slices"
	"strings"
	"testing"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/reflection"

	"github.com/understudy-rpc/understudy"
	"github.com/understudy-rpc/understudy/election"
	"github.com/understudy-rpc/understudy/interceptor"
	"github.com/understudy-rpc/understudy/internal/keytext"
	"github.com/understudy-rpc/understudy/internal/tables"
	"github.com/understudy-rpc/understudy/internal/testutil/testservice"
	pb "github.com/understudy-rpc/understudy/proto/understudy/v1"
	"github.com/understudy-rpc/understudy/replica"
)

const keysPerKind = 250

var (
	trades = understudy.NewTopic[*pb.TopicCounter]("trades", "value", 10)
	notify = understudy.NewTask[*item, *item]("notify", time.Hour)
)

// randomKeys returns distinct keys whose names have the characters that a key's text treats
// specially.
func randomKeys(seed uint64) (keys []understudy.Path) {
	pieces := []string{"a", "b", "7", "/", " ", " / ", ".", "~", "É", "#", `"`, "path:", "-", "\t", "\xff"}
	random := rand.New(rand.NewPCG(seed, 0))
	for len(keys) < keysPerKind {
		var parts []any
		for range 1 + random.IntN(3) {
			var name strings.Builder
			for range 1 + random.IntN(4) {
				name.WriteString(pieces[random.IntN(len(pieces))])
			}
			parts = append(parts, []any{name.String(), name.String(), random.IntN(100) - 50}[random.IntN(3)])
		}
		if key := understudy.Key(parts...); !slices.Contains(keys, key) {
			keys = append(keys, key)
		}
	}
	return keys
}

var keysDesc = testservice.Describe("test.Keys",
	testservice.Unary("Fill", func(_ any, ctx context.Context, in *item) (*item, error) {
		for seed, write := range []func(understudy.Path){
			func(key understudy.Path) { items.Put(ctx, key, in) },
			func(key understudy.Path) { trades.Append(ctx, key, new(pb.TopicCounter)) },
			func(key understudy.Path) { reminder.Set(ctx, key, understudy.Now(ctx).Add(time.Hour)) },
			func(key understudy.Path) { notify.Start(ctx, key, in) },
		} {
			for _, key := range randomKeys(uint64(seed)) {
				write(key)
			}
		}
		return in, nil
	}).Idempotent())

// serveRandomKeys starts the group shop, whose tasks never end.
func serveRandomKeys(t *testing.T, etcd string) {
	hang := func(ctx context.Context, _ string, _ *item) (*item, error) {
		<-ctx.Done()
		return nil, ctx.Err()
	}
	remind := func(context.Context, understudy.Path) error { return nil }
	r, err := replica.New(t.Context(), "etcd://"+etcd+"/shop",
		replica.Tables(items, trades, reminder.Handle(remind), notify.Handle(hang, nil)), replica.WithDeterministic(),
		replica.WithName("r"), replica.WithDevelopment(), replica.WithLogger(slog.New(slog.DiscardHandler)))
	must(t, err)
	s := grpc.NewServer(interceptor.ServerOptions(r)...)
	r.Registrar(s).RegisterService(&keysDesc, struct{}{})
	reflection.Register(s)

	lis, err := net.Listen("tcp", "127.0.0.1:0")
	must(t, err)
	go func() { _ = r.Serve(context.Background(), s, lis) }()
	t.Cleanup(func() { _ = r.Stop(context.Background()) })
	must(t, r.Ready(t.Context()))
	wantOutput(t, exitOK, ``, "call", "shop", "Fill", "{}", "--etcd", etcd, "--timeout", "1m")
}

// browseAll returns the rows of all pages that the status page shows for a search.
func browseAll(t *testing.T, g *group, table, search string) (all []row) {
	t.Helper()
	for after := []byte{}; after != nil; {
		query := url.Values{"table": {table}, "key": {search}, "after": {base64.StdEncoding.EncodeToString(after)}}
		page, err := g.browse(t.Context(), query)
		must(t, err)
		all = append(all, page.(rowPage).Rows...)
		after = page.(rowPage).Next
	}
	return all
}

func TestEveryCommandAndThePageFindARowByItsShownKey(t *testing.T) {
	t.Parallel()
	etcd, stop, err := startEtcd(t.Context(), "127.0.0.1:0", t.TempDir())
	must(t, err)
	t.Cleanup(stop)
	serveRandomKeys(t, etcd)

	g, err := (&globalFlags{etcd: []string{etcd}, prefix: election.DefaultPrefix, timeout: time.Minute}).open("shop")
	must(t, err)
	defer g.close()
	run := func(command []string, args ...string) string {
		t.Helper()
		code, out, errOut := ctl(slices.Concat(command, []string{"--etcd", etcd, "--timeout", "1m"}, args)...)
		if code != exitOK {
			t.Fatalf("%q %q: exit code %d: %s", command, args, code, errOut)
		}
		return out
	}
	wantRow := func(want row, command []string, args ...string) {
		t.Helper()
		var got row
		must(t, json.NewDecoder(strings.NewReader(run(command, args...))).Decode(&got))
		if got.Key+string(got.KeyBase64) != string(want.key) {
			t.Errorf("%q %q has printed %+v, want the key %q", command, args, got, want.key)
		}
	}

	tasks := tables.TimerTable("notify")
	for _, table := range []string{"items", "trades", tables.TimerTable("reminder"), tasks} {
		rows := browseAll(t, g, table, "")
		if len(rows) != keysPerKind {
			t.Fatalf("the page shows %d rows of %s", len(rows), table)
		}

		for i, r := range rows {
			isRow := func(found row) bool { return slices.Equal(found.key, r.key) }
			if !slices.ContainsFunc(browseAll(t, g, table, r.Key), isRow) {
				t.Errorf("the page does not find %s in %s", r.Key, table)
			}
			wantRow(r, []string{"get"}, "--", "shop", table, r.Key)
			if i+1 < len(rows) {
				wantRow(rows[i+1], []string{"scan", "shop", table}, "--limit=1", "--after="+r.Key)
			}

			if table != tasks {
				continue
			}
			listed := run([]string{"dead-letters", "list", "shop"}, "--pending", "--key="+r.Key)
			if !strings.Contains(listed, "  "+keyWord(string(r.key))+"  ") {
				t.Errorf("dead-letters does not find %s:\n%s", r.Key, listed)
			}
		}
	}
}

func TestShellTurnsAKeyWordIntoTheShownKey(t *testing.T) {
	t.Parallel()
	script := "printf '%s\\n'"
	var want string
	for _, key := range append(randomKeys(0), understudy.Key("$HOME", "`a`", "it's", "!")) {
		script += " " + keyWord(string(key))
		want += keytext.Show(string(key)) + "\n"
	}

	got, err := exec.CommandContext(t.Context(), "sh", "-c", script).Output()
	if string(got) != want || err != nil {
		t.Errorf("the shell has printed\n%s%v\nwant\n%s", got, err, want)
	}
}
