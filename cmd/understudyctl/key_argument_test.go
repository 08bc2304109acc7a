package main

import (
	"cmp"
	"context"
	"encoding/base64"
	"encoding/json"
	"log/slog"
	"math/rand/v2"
	"net"
	"net/url"
	"os"
	"os/exec"
	"slices"
	"strconv"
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

	accounts = understudy.NewTable[*item]("accounts")
	orders   = understudy.NewTable[*item]("orders")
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
	}).Idempotent(),
	testservice.Unary("Name", func(_ any, ctx context.Context, in *item) (*item, error) {
		for _, name := range randomNames() {
			accounts.Put(ctx, understudy.Key(name), in)
			orders.Put(ctx, understudy.Key(name, 7), in)
		}
		return in, nil
	}).Idempotent(),
	testservice.Unary("Notify", func(_ any, ctx context.Context, in *item) (*item, error) {
		notify.Start(ctx, understudy.Key(in.GetName()), in)
		return in, nil
	}))

// A keyShop is the group shop, whose tasks never end.
type keyShop struct {
	*group
	t *testing.T
}

func startKeyShop(t *testing.T) keyShop {
	etcd, stop, err := startEtcd(t.Context(), "127.0.0.1:0", t.TempDir())
	must(t, err)
	t.Cleanup(stop)

	hang := func(ctx context.Context, _ string, _ *item) (*item, error) {
		<-ctx.Done()
		return nil, ctx.Err()
	}
	remind := func(context.Context, understudy.Path) error { return nil }
	r, err := replica.New(t.Context(), "etcd://"+etcd+"/shop",
		replica.Tables(items, accounts, orders, trades, reminder.Handle(remind), notify.Handle(hang, nil)),
		replica.WithDeterministic(),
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

	g, err := (&globalFlags{etcd: []string{etcd}, prefix: election.DefaultPrefix, timeout: time.Minute}).open("shop")
	must(t, err)
	t.Cleanup(g.close)
	return keyShop{g, t}
}

// withFlags returns args after the flags that lead to the group.
func (s keyShop) withFlags(args ...string) []string {
	return append([]string{"--etcd", s.etcd[0], "--timeout", "1m"}, args...)
}

func (s keyShop) want(code int, pattern string, args ...string) {
	s.t.Helper()
	wantOutput(s.t, code, pattern, s.withFlags(args...)...)
}

// find runs a command whose last argument is text, which stands for key, and returns its output.
// If the command fails because text has several meanings, find passes what it offers for key.
func (s keyShop) find(key, text string, args ...string) string {
	s.t.Helper()
	code, out, errOut := ctl(append(s.withFlags(args...), text)...)
	if code == exitOK {
		return out
	}

	_, offers, isAmbiguous := strings.Cut(errOut, "keys that have rows; pass")
	for _, offer := range []string{keytext.Unambiguous(key), keytext.Show(key)} {
		if isAmbiguous && offer != text && strings.Contains(offers, " "+shellWord(offer)) {
			return s.find(key, offer, args...)
		}
	}
	s.t.Fatalf("%q %q: exit code %d: %s", args, text, code, errOut)
	return ""
}

// wantRow checks that out has only the row with the given key.
func (s keyShop) wantRow(key, out string) {
	s.t.Helper()
	var got row
	if err := json.Unmarshal([]byte(out), &got); err != nil || got.Key+string(got.KeyBase64) != key {
		s.t.Errorf("got %q, want the row with the key %q", out, key)
	}
}

// wantOnPage checks that a search of the page finds the row with the given key, and returns it.
func (s keyShop) wantOnPage(key, table, text string) pageRow {
	s.t.Helper()
	rows := browseAll(s.t, s.group, table, text)
	i := slices.IndexFunc(rows, func(r pageRow) bool { return string(r.key) == key })
	if i < 0 {
		s.t.Fatalf("the page does not find %q in %s by %q", key, table, text)
	}
	return rows[i]
}

// browseAll returns the rows of all pages that the status page shows for a search.
func browseAll(t *testing.T, g *group, table, search string) (all []pageRow) {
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
	s := startKeyShop(t)
	s.want(exitOK, ``, "call", "shop", "Fill", "{}")

	tasks := tables.TimerTable("notify")
	for _, table := range []string{"items", "trades", tables.TimerTable("reminder"), tasks} {
		rows := browseAll(t, s.group, table, "")
		if len(rows) != keysPerKind {
			t.Fatalf("the page shows %d rows of %s", len(rows), table)
		}

		for i, r := range rows {
			key := string(r.key)
			shown := keytext.Show(key)
			s.wantOnPage(key, table, shown)
			s.wantRow(key, s.find(key, shown, "get", "--", "shop", table))
			if i+1 < len(rows) {
				s.wantRow(string(rows[i+1].key), s.find(key, shown, "scan", "shop", table, "--limit=1", "--after"))
			}

			if table != tasks {
				continue
			}
			s.wantOnPage(key, table, r.ShownKey.Argument)
			listed := s.find(key, shown, "dead-letters", "list", "shop", "--pending", "--key")
			if !strings.Contains(listed, "  "+keyWord(key)+"  ") {
				t.Errorf("dead-letters does not find %s:\n%s", shown, listed)
			}
		}
	}
}

// randomNames returns 1,000 distinct names, of which many can be mistaken for another.
func randomNames() []string {
	names := []string{"J.Österberg", "BTC/USD", "##chat", "#42", `AC/DC "Live"`}
	pieces := []string{"a", "b", "7", "/", " ", " / ", ".", "~", "É", "E\u0301", "#", `"`, "'", `\`, "-",
		"\u00a0", "<b>"}
	random := rand.New(rand.NewPCG(1, 0))
	for len(names) < 1000 {
		var name strings.Builder
		for range 1 + random.IntN(4) {
			name.WriteString(pieces[random.IntN(len(pieces))])
		}
		if !slices.Contains(names, name.String()) {
			names = append(names, name.String())
		}
	}
	return names
}

func TestGetScanAndThePageFindARowByItsNameAsTyped(t *testing.T) {
	t.Parallel()
	s := startKeyShop(t)
	s.want(exitOK, ``, "call", "shop", "Name", "{}")

	// All names take about 40 s of CPU time, so make test looks for a sample of them.
	every, _ := strconv.Atoi(os.Getenv("UNDERSTUDY_EVERY"))
	for sample := range slices.Chunk(randomNames(), max(every, 1)) {
		name := sample[0]
		account := tables.Key(name)
		s.wantRow(account, s.find(account, name, "get", "--", "shop", "accounts"))
		s.wantRow(tables.Key(name, 7), s.find(account, name, "scan", "--", "shop", "orders"))
		s.wantOnPage(tables.Key(name, 7), "orders", name+"/7")

		parts := s.wantOnPage(account, "accounts", name).ShownKey.Parts
		want := pageKeyPart{Part: keytext.Part{Kind: keytext.Name, Text: name}}
		if len(parts) != 1 || parts[0] != want {
			t.Errorf("the page shows %q as %+v", name, parts)
		}
	}

	s.want(exitOK, `^{"key":"BTC.~USD/0+7"`, "scan", "shop", "orders", "BTC/USD")
	s.want(exitOK, `^{"key":"BTC.~USD/0+7"`, "get", "shop", "orders", "BTC/USD/7")
	s.want(exitFailed, `no rows below "BTC/USD", but a row at that key; use get`, "scan", "shop", "accounts", "BTC/USD")
	s.want(exitFailed, `no row "BTC/USD", but rows below it; use scan`, "get", "shop", "orders", "BTC/USD")
	s.want(exitOK, `^table "orders" has no rows at or below "BTC/EUR"\n$`, "scan", "shop", "orders", "BTC/EUR")
	s.want(exitFailed, `invalid key: key has 2000 bytes`, "get", "shop", "orders", strings.Repeat("x", 2000))
}

func TestDeadLettersChangesNoRowsOfAGuessedKey(t *testing.T) {
	t.Parallel()
	s := startKeyShop(t)
	for _, name := range []string{"#42", "a", "a "} {
		s.want(exitOK, ``, "call", "shop", "Notify", `{"name": "`+name+`"}`)
	}

	want := func(code int, pattern, verb, key string) {
		t.Helper()
		s.want(code, pattern, "dead-letters", verb, "shop", "--pending", "--key", key)
	}
	want(exitFailed, `key "#42" has no such rows, but .* pass --key '"#42"'`, "discard", "#42")
	want(exitFailed, `"a " can mean 2 keys that have rows; pass a or '"a "'`, "discard", "a ")
	want(exitOK, ` '"#42"' `, "list", "#42")
	want(exitOK, ` '"#42"' `, "discard", `"#42"`)
	want(exitOK, `^no pending tasks`, "discard", "#42")
	want(exitOK, ` '"a "' `, "list", `"a "`)
}

func TestDeadLettersRefusesAnEmptyKey(t *testing.T) {
	t.Parallel()
	s := startKeyShop(t)
	s.want(exitOK, ``, "call", "shop", "Notify", `{"name": "a"}`)

	s.want(exitUsage, `--key is empty`, "dead-letters", "discard", "shop", "--pending", "--table=notify", "--key=")
	s.want(exitOK, `  a  `, "dead-letters", "list", "shop", "--pending")
}

func TestCommandTakesNoOfferedKeyForAFlag(t *testing.T) {
	t.Parallel()
	s := startKeyShop(t)
	for _, name := range []string{"--limit=0", "-h", "-42"} {
		s.want(exitOK, ``, "call", "shop", "Notify", `{"name": "`+name+`"}`)
	}

	tasks := tables.TimerTable("notify")
	for _, r := range browseAll(t, s.group, tasks, "") {
		for _, text := range []string{keytext.Show(r.Key), cmp.Or(r.KeyText, r.Key)} {
			_, out, _ := ctl(s.withFlags("get", "shop", tasks, text)...)
			s.wantRow(r.Key, out)
		}
	}
}

func TestShortenedKeyDoesNotPassForAnother(t *testing.T) {
	t.Parallel()
	name := strings.Repeat("n", 75)
	for key, want := range map[string]string{
		tables.Key(name, 1):    `key "` + name + ` / #1"`,
		tables.Key(name, 1234): `a key that starts with "` + name + ` / #1"`,
	} {
		if got := describeKey(key); got != want {
			t.Errorf("got %s, want %s", got, want)
		}
	}
}

func TestExactKeyNamesTheOtherMeaning(t *testing.T) {
	t.Parallel()
	for text, want := range map[string]string{
		"ada": "", "ada / #7": "", `"BTC/USD"`: "", `path:"BTC/USD"`: "",
		"BTC/USD": `"BTC/USD" means key "BTC / USD"; if it is one name, pass '"BTC/USD"'` + "\n",
	} {
		var got strings.Builder
		if key := parseExactKey(&got, text); key != keytext.Parse(text) || got.String() != want {
			t.Errorf("parseExactKey(%s) = %q and has printed %q, want %q", text, key, &got, want)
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
