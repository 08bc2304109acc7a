// Package arch tests the import rules, the public API and the consistency of the documentation with
// the code. To change a rule, edit its table and give the reason. The tests parse the source
// themselves, so they cover all build tags, and source changes invalidate cached results.
package arch

import (
	"fmt"
	"go/ast"
	"go/parser"
	"go/token"
	"io/fs"
	"os"
	"path"
	"slices"
	"strconv"
	"strings"
	"testing"
	"testing/fstest"
)

const module = "github.com/understudy-rpc/understudy"

// layer lists the packages of this module that a directory may import. A package belongs to the
// layer with the longest matching directory, and may import its own layer. Tests are exempt.
type layer struct {
	dir     string
	allowed []string // directory trees; "." is the root package alone
	reason  string
}

// layers keeps the dependencies between packages one-directional.
var layers = []layer{
	{".", []string{"proto", "internal/live", "internal/turn", "internal/tables", "internal/numbering"},
		"handlers import this package, so it must have minimal dependencies"},
	{"proto", nil,
		"generated code must not depend on the library"},
	{"orderstate", nil,
		"the model checker needs pure protocol state"},
	{"internal/wire", []string{"proto", "orderstate"},
		"it only converts between protobuf messages and protocol state"},
	{"election", []string{"election/record"},
		"it must be usable and testable on its own"},
	{"election/record", nil,
		"the model checker and every store run the same rules"},
	{"journal", nil,
		"it stores opaque bytes, so a journal can be read without a replica"},
	{"internal/numbering", []string{"proto"}, "its decisions depend only on their arguments"},
	{"internal/principal", []string{"transport"}, "package replica must recognize the default of package server"},
	{"internal/procmem", nil, "it only concerns the memory of the process"},
	{"internal/grpcprobe", nil, "reflection on grpc-go's private names, and nothing else"},
	{"internal/locator", []string{"election"}, "clients and replicas parse targets alike"},
	{"internal/groupview", []string{"election"}, "clients and replicas share the encoding of the group's record"},
	{"internal/storeguard", []string{"election"},
		"it detects stale data for any election implementation"},
	{"internal/client", []string{"proto", "orderstate", "internal/wire", "internal/storeguard", "election"},
		"client processes and calling groups share this code, so it depends on neither"},
	{"transport", []string{".", "proto", "internal/client", "internal/storeguard", "internal/wire", "internal/turn",
		"election", "internal/grpcprobe", "internal/groupview", "internal/locator", "transport/internal/route",
		"internal/method", "internal/slot"},
		"client binaries must not link the replica"},
	{"transport/internal/route", []string{"proto", "internal/locator"},
		"it isolates experimental gRPC APIs from the replication protocol"},
	{"internal/mover", []string{"proto", "election"}, "it reaches the replicas only through their Admin service"},
	{"internal/restore", []string{".", "proto", "election", "journal", "internal/snapshot", "internal/wire"},
		"it reaches a replica only through its Admin service"},
	{"internal/snapshot", []string{"proto", "internal/checkpoint"},
		"replicas and understudyctl share this file format"},
	{"internal/checkpoint", []string{"proto", "internal/budget"},
		"it encodes checkpoints without interpreting them"},
	{"replica", []string{".", "proto", "orderstate", "journal", "internal/checkpoint", "internal/storeguard",
		"internal/wire", "internal/turn", "internal/locator", "election", "transport", "replica/internal",
		"internal/method", "internal/tables", "internal/procmem", "internal/principal"},
		"a replica is also a client for nested calls"},
	{"replica/internal/admin", []string{".", "proto", "election", "internal/snapshot", "replica/internal/node",
		"replica/internal/duty", "replica/internal/core/member", "replica/internal/rules/membership",
		"replica/internal/transfer"},
		"it converts an operator's requests to calls of the node and the duties"},
	{"replica/internal/node", []string{"internal/snapshot", ".", "proto", "orderstate", "journal",
		"internal/checkpoint",
		"internal/storeguard", "internal/wire", "internal/schema", "internal/turn", "internal/replay", "election",
		"internal/tables", "internal/method", "internal/keytext",
		"internal/live", "replica/internal"},
		"runs the goroutines and talks to etcd and peers; the public API depends on it, never the reverse"},
	{"replica/internal/core/frontend", []string{"election", "internal/groupview",
		"proto", "orderstate", "internal/grpcprobe", "internal/wire", "internal/turn",
		"internal/method", "replica/internal/core/executor", "replica/internal/core/member", "replica/internal/forward",
		"replica/internal/state/idempotency", "replica/internal/work", "replica/internal/state/replies",
		"internal/tables", "replica/internal/waiters", "replica/internal/admission", "replica/internal/signature"},
		"serves clients through a member, independently of etcd, peers and the journal"},
	{"replica/internal/core/executor", []string{"proto", "orderstate", "internal/checkpoint", "internal/wire",
		"internal/keytext",
		"internal/turn", "internal/method", "internal/tables", "replica/internal/locks", "replica/internal/nested",
		"replica/internal/state/idempotency", "replica/internal/work", "replica/internal/state/replies",
		"replica/internal/timers", "replica/internal/state/slots", "replica/internal/rules/verify",
		"replica/internal/waiters", "internal/schema", "internal/inspect", "replica/internal/quota",
		"replica/internal/admission", "replica/internal/signature", "internal/replay", "internal/live",
		"internal/numbering"},
		"execution is independent of roles, elections and peers"},
	duty("fire", "replica/internal/locks", "replica/internal/tasks", "replica/internal/timers"),
	duty("migrate", "internal/schema", "internal/turn", "replica/internal/locks", "replica/internal/state/slots",
		"replica/internal/quota"),
	duty("move", "replica/internal/nested",
		"internal/schema", "internal/wire", "replica/internal/state/idempotency",
		"replica/internal/state/slots", "replica/internal/quota"),
	duty("sweep", "replica/internal/locks"),
	duty("deadletter", "internal/wire", "replica/internal/locks", "replica/internal/nested"),
	{"replica/internal/duty", nil, "each duty needs its own row"},
	{"replica/internal/state/replies", []string{"proto", "orderstate", "internal/wire",
		"replica/internal/state/idempotency", "replica/internal/admission"},
		"it is a replicated table, and runs no handler"},
	{"replica/internal/timers", []string{"proto", "internal/slot", "internal/tables"},
		"it decides, and runs no handler"},
	{"replica/internal/tasks", []string{"proto", "internal/slot", "internal/tables", "replica/internal/timers"},
		"it decides, and calls no function of a task"},
	{"replica/internal/quota", nil, "it decides, and runs no handler"},
	{"replica/internal/state/slots", []string{"proto", "orderstate"}, "it is a replicated table, and runs no handler"},
	{"replica/internal/rules/verify", []string{"orderstate"}, "its verdicts depend only on their arguments"},
	{"replica/internal/wal", []string{"proto", "orderstate", "journal", "internal/checkpoint", "internal/wire"},
		"it receives the content of each record as values, and knows no role"},
	{"replica/internal/transfer", []string{"proto", "orderstate", "journal", "internal/snapshot", "internal/checkpoint",
		"internal/wire", "replica/internal/wal"},
		"it moves and verifies bytes; only package node installs a state"},
	{"replica/internal/core/member", []string{".", "proto", "orderstate", "replica/internal/wal", "internal/checkpoint",
		"internal/storeguard", "internal/wire", "internal/schema", "election", "replica/internal/core/executor",
		"replica/internal/rules/lease", "replica/internal/rules/lifecycle", "replica/internal/rules/load",
		"replica/internal/rules/membership", "replica/internal/state/replies", "replica/internal/rules/verify",
		"replica/internal/waiters", "replica/internal/admission", "replica/internal/quota", "replica/internal/timers"},
		"it holds protocol state under one lock; packages node and frontend do the I/O"},
	{"replica/internal/rules/lease", []string{"election/record"},
		"its decisions depend only on their arguments, so the model checker can run them"},
	{"replica/internal/rules/load", nil, "its decisions depend only on their arguments"},
	{"replica/internal/rules/membership", []string{"election/record", "orderstate", "replica/internal/rules/lease"},
		"its decisions depend only on their arguments, so the model checker can run them"},
	{"replica/internal/forward", []string{".", "proto", "internal/wire", "internal/client", "election", "transport"},
		"it is a client of the group, and has no access to the replica's state"},
	{"replica/internal/waiters", []string{"internal/tables", "replica/internal/admission"},
		"it decides whom to wake, and knows no session or role"},
	{"replica/internal/state/idempotency", []string{"proto", "orderstate", "internal/wire",
		"replica/internal/admission", "replica/internal/quota"},
		"it is a data structure for the executor"},
	{"interceptor", []string{"internal/wire", "transport"},
		"it is a thin entry point, and clients that import it must not compile the replica"},
	{"understudytest", []string{".", "proto", "orderstate", "journal", "internal", "election", "transport", "replica",
		"interceptor"},
		"it runs a whole group in one process"},
	{"internal/replay", []string{"proto", "internal/tables"},
		"it passes a replica's method options and state to tests and mirrors"},
	{"internal/testutil/fakedisk", []string{"journal"},
		"a journal for tests in fake time"},
	{"internal/testutil/apiserver", []string{"internal/testutil/process"}, "it runs Kubernetes' API server"},
	{"internal/testutil/electiontest", []string{"election", "internal/storeguard"},
		"it tests any store against the contract, and with the detection of rollbacks"},
	{"internal/testutil/journaltest", []string{"journal"}, "it tests any journal against the contract"},
	{"internal/testutil/netfault", []string{"internal/traffic"}, "its connections pass on the kernel's evidence"},
	{"internal/testutil/storeload", []string{".", "election", "interceptor", "replica", "transport",
		"internal/testutil/netfault", "internal/testutil/process", "internal/testutil/testservice"},
		"it runs a group on any store"},
	{"internal/testutil/fakestore", []string{"election"}, "it adapts fake elections"},
	{"internal/testutil/testservice", []string{".", "internal/tables", "proto/understudy/v1"},
		"test services use the public handler API, and give each replica its own timer handlers"},
	{"internal/tables", []string{"proto", "internal/wire", "internal/numbering", "internal/pages"},
		"it holds rows, independently of how they are replicated"},
	{"internal/keytext", []string{"internal/slot", "internal/tables"}, "it only converts between keys and text"},
	{"internal/schema", []string{"proto", "internal/tables"}, "its decisions depend only on their arguments"},
	{"internal/inspect", []string{"proto", "internal/tables"}, "replicas and understudyctl read rows in the same way"},
	{"internal/method", []string{"proto", "internal/tables"}, "it only interprets options and requests"},
	{"replica/internal/peerauth", []string{"proto"}, "it decides by certificate and method name alone"},
	{"replica/internal/rules/lifecycle", []string{"election/record", "orderstate", "replica/internal/rules/membership"},
		"it only decides; package node performs the actions"},
	{"replica/internal/peer", []string{"election/record", "proto", "internal/wire"},
		"it connects to other replicas, whatever this one's role"},
	{"replica/internal/signature", nil, "it reaches other replicas through an interface"},
	{"replica/internal/work", nil, "it only manages goroutines"},
	{"replica/internal/locks", []string{"replica/internal/admission"},
		"scheduling precedes ordering, so it needs no protocol state"},
	{"replica/internal/nested", []string{"proto", "orderstate", "internal/turn", "internal/tables", "internal/wire",
		"internal/keytext"},
		"it reaches the log and the connections through interfaces"},
	{"internal/live", []string{"orderstate", "internal/tables"},
		"a live read has no replicated state, so it reaches the replica through two interfaces"},
	{"internal/turn", []string{"proto", "orderstate", "internal/live", "internal/tables"},
		"handlers and replicas share the turn's context through this package"},
	{"internal", nil,
		"helpers are leaf packages; a package with dependencies needs its own row"},
}

// duty returns the layer of a primary's duty, which may import the core and the listed packages.
func duty(name string, allowed ...string) layer {
	core := []string{"proto", "orderstate", "internal/tables", "replica/internal/core/member",
		"replica/internal/core/executor", "internal/keytext"}
	return layer{"replica/internal/duty/" + name, append(core, allowed...),
		"a duty uses the core and no other duty, so that each can be read and removed on its own"}
}

// ban forbids a set of imports.
type ban struct {
	imports []string // import paths, including subpackages
	in      string   // the directory that the ban applies to; "" is the whole module
	except  []string // exempt files and directories
	exact   bool     // do not ban subpackages
	tests   bool     // also applies to tests
	reason  string
}

var bans = []ban{
	{imports: []string{module + "/replica/internal/admin"}, in: "replica/internal",
		reason: "only package replica registers the Admin service, so that nothing below depends on it"},
	{imports: []string{"time", "sync", "context", "net"}, in: "orderstate",
		reason: "pure state machines use no clocks, locks, contexts or connections"},
	{imports: []string{"os", "math/rand", "crypto/rand", "runtime", "log"}, in: "orderstate",
		reason: "results must depend only on arguments"},
	pure("election/record"),
	pure("replica/internal/rules/lifecycle"),
	pure("replica/internal/rules/lease"),
	pure("replica/internal/rules/load"),
	pure("replica/internal/rules/membership"),
	pure("replica/internal/rules/verify"),
	{imports: []string{"google.golang.org/grpc"}, in: "internal/client",
		reason: "package transport does the I/O, so the client is testable without a connection"},
	{imports: []string{"google.golang.org/grpc"}, exact: true, in: "replica/internal/core/member",
		reason: "it processes and returns messages; its callers own the connections"},
	{imports: []string{"go.etcd.io"}, in: "replica/internal/core/member",
		reason: "etcd requests block, so they must not run under the member's lock"},
	{imports: []string{"google.golang.org/grpc/resolver", "google.golang.org/grpc/balancer"},
		except: []string{"transport/internal/route"},
		reason: "these APIs are experimental, so their use is confined to one package"},
	{imports: []string{"google.golang.org/grpc/tap"}, except: []string{"replica/internal/peerauth"},
		reason: "this API is experimental, but nothing else sees an RPC before gRPC looks up its handler"},
	{imports: []string{"go.etcd.io/etcd/client/v3/concurrency"}, tests: true,
		reason: "its Election can win without a lease (etcd#19597) and lose its key (etcd#22123)"},
	{imports: []string{"filippo.io/age", "github.com/minio", "github.com/jackc"}, tests: true,
		reason: "only users of the module journal/archive should depend on its encryption, S3 and SQL clients"},
	{imports: []string{"k8s.io"}, tests: true,
		reason: "only users of the module election/kubernetes should depend on client-go"},
	{imports: []string{"go.etcd.io/etcd/server", "go.etcd.io/etcd/tests"}, tests: true,
		reason: "an embedded etcd would add 40 modules to users' dependencies"},
}

// pure bans the packages that would give dir a clock, a lock, randomness or I/O.
func pure(dir string) ban {
	return ban{imports: []string{"sync", "context", "net", "os", "math/rand", "crypto/rand", "runtime", "log",
		"go.etcd.io", module + "/internal/clock", module + "/internal/logs"}, in: dir,
		reason: "results must depend only on arguments"}
}

// standardOnly lists the directories that import only the standard library.
var standardOnly = []string{"orderstate"}

// sequential lists the directories that use no goroutines or channels.
var sequential = []string{"election/record", "orderstate", "replica/internal/rules/lease",
	"replica/internal/rules/lifecycle", "replica/internal/rules/load", "replica/internal/rules/membership",
	"replica/internal/rules/verify"}

// noGoroutines lists the directories that may block but may not start goroutines.
var noGoroutines = []string{"replica/internal/core/member"}

// loggerDirs lists the directories that must wrap a user's logger with internal/logs, so that the
// user's handler never runs under a library lock.
var loggerDirs = []string{"election", "transport", "replica", "interceptor", "orderstate", "internal", "."}

const logs = "internal/logs"

// storeConfig only declares the field that carries a logger to a store, which then wraps it.
const storeConfig = "election/store.go"

func TestArchitecture(t *testing.T) {
	t.Parallel()
	for _, v := range violations(t, os.DirFS("../..")) {
		t.Error(v)
	}
}

func TestPackageComments(t *testing.T) {
	t.Parallel()
	for _, v := range checkPackageComments(t, os.DirFS("../..")) {
		t.Error(v)
	}
}

func TestArchitectureCheckDetectsViolations(t *testing.T) {
	t.Parallel()
	imports := func(pkg string, paths ...string) string {
		src := "// Package " + pkg + " is planted.\npackage " + pkg + "\n"
		for _, p := range paths {
			src += fmt.Sprintf("import _ %q\n", p)
		}
		return src
	}
	logging := func(pkg, src string) string {
		return imports(pkg, module+"/internal/logs") + "import \"log/slog\"\n" + src
	}
	clean := map[string]string{
		"doc.go":               imports("understudy", "context", module+"/internal/turn"),
		"orderstate/a.go":      imports("orderstate", "slices", "encoding/binary"),
		"orderstate/a_test.go": imports("orderstate", "testing", "time", "github.com/google/go-cmp/cmp"),
		"internal/turn/a.go":   imports("turn", "sync"),
		"replica/internal/core/member/a.go": imports("member", "google.golang.org/grpc/codes") +
			"func f(c chan int) { select { case <-c: } }",
		"internal/wire/a.go":       imports("wire", module+"/orderstate", module+"/proto/understudy/v1"),
		"internal/clock/a.go":      imports("clock", "time"),
		"election/a.go":            imports("election", "go.etcd.io/etcd/client/v3"),
		"election/test/a.go":       imports("test", module+"/election", module+"/internal/clock"),
		"transport/a_test.go":      imports("transport", "google.golang.org/grpc/resolver/manual", module+"/replica"),
		"replica/a.go":             imports("replica", module, module+"/transport"),
		"e2e/go.mod":               "module " + module + "/e2e\n",
		"e2e/a.go":                 imports("main", "go.etcd.io/etcd/server/v3/embed"),
		"replica/testdata/a.go":    "not Go",
		"replica/.hidden/a.go":     "not Go",
		"internal/alone/a_test.go": imports("alone", "testing"),
		"internal/logs/a.go":       imports("logs") + "import \"log/slog\"\nvar user *slog.Logger",
		"understudytest/a.go":      logging("understudytest", "func f(l *slog.Logger) { l.Info(`it is the test's`) }"),
		"transport/options.go": logging("transport",
			"func f(user *slog.Logger) { if user != nil { x.user = logs.New(user) } }\nvar level = slog.LevelWarn"),
		"transport/internal/route/a.go": imports("route", "google.golang.org/grpc/balancer/base"),
	}
	tree := func(file, source string) fstest.MapFS {
		fsys := fstest.MapFS{}
		for name, src := range clean {
			fsys[name] = &fstest.MapFile{Data: []byte(src)}
		}
		if file != "" {
			fsys[file] = &fstest.MapFile{Data: []byte(source)}
		}
		return fsys
	}
	if got := violations(t, tree("", "")); len(got) != 0 {
		t.Fatalf("the clean tree has violations: %q", got)
	}
	if got := checkPackageComments(t, tree("", "")); len(got) != 0 {
		t.Fatalf("the clean tree has packages without a comment: %q", got)
	}

	for _, c := range []struct{ file, source string }{
		{"b.go", imports("understudy", module+"/replica")},
		{"proto/understudy/v1/b.go", imports("understudyv1", module+"/orderstate")},
		{"orderstate/b.go", imports("orderstate", "time")},
		{"orderstate/b.go", imports("orderstate", "sync/atomic")},
		{"orderstate/b.go", imports("orderstate", "math/rand/v2")},
		{"orderstate/b.go", imports("orderstate", "google.golang.org/protobuf/proto")},
		{"orderstate/b.go", imports("orderstate", module+"/internal/clock")},
		{"orderstate/b.go", imports("orderstate") + "func f() { go f() }"},
		{"orderstate/b.go", imports("orderstate") + "var c chan int"},
		{"orderstate/b.go", imports("orderstate") + "func f() { select {} }"},
		{"orderstate/deep/b.go", imports("deep", "context")},
		{"internal/wire/b.go", imports("wire", module+"/transport")},
		{"internal/clock/b.go", imports("clock", module+"/orderstate")},
		{"election/b.go", imports("election", module+"/orderstate")},
		{"election/b.go", imports("election", module+"/internal/turn")},
		{"election/b.go", imports("election", "go.etcd.io/etcd/client/v3/concurrency")},
		{"election/b_test.go", imports("election", "go.etcd.io/etcd/server/v3/embed")},
		{"transport/b.go", imports("transport", module+"/replica")},
		{"transport/b.go", imports("transport", "google.golang.org/grpc/resolver")},
		{"internal/client/b.go", imports("source", "google.golang.org/grpc/codes")},
		{"internal/client/b.go", imports("source", module+"/transport")},
		{"transport/sub/balancer.go", imports("sub", "google.golang.org/grpc/balancer")},
		{"replica/b.go", imports("replica", module+"/interceptor")},
		{"replica/internal/core/executor/b.go", imports("machine", module+"/election")},
		{"replica/internal/core/executor/b.go", imports("machine", module+"/replica")},
		{"replica/internal/core/executor/b.go", imports("machine", module+"/replica/internal/core/member")},
		{"replica/internal/core/member/b.go", imports("member", "google.golang.org/grpc")},
		{"replica/internal/core/member/b.go", imports("member", "go.etcd.io/etcd/client/v3")},
		{"replica/internal/core/member/b.go", imports("member", module+"/transport")},
		{"replica/internal/core/member/b.go", imports("member") + "func f() { go f() }"},
		{"replica/internal/core/member/b.go", imports("member", "sync") + "func f(w *sync.WaitGroup) { w.Go(nil) }"},
		{"replica/b.go", imports("replica", "google.golang.org/grpc/balancer/roundrobin")},
		{"replica/b.go", "//go:build never\n\n" + imports("replica", module+"/understudytest")},
		{"interceptor/b.go", imports("interceptor", module+"/orderstate")},
		{"elsewhere/b.go", imports("elsewhere")},
		{"replica/b.go", logging("replica", "type b struct { log *slog.Logger }")},
		{"replica/b.go", logging("replica", "func f(l *slog.Logger) { x.log = logs.New(nil); l.Handler() }")},
		{"transport/b.go", logging("transport", "func f(user *slog.Logger) { x.log = user }")},
		{"transport/b.go", logging("transport", "func f(user *slog.Logger) { y(logs.New(user), user) }")},
		{"election/b.go", logging("election", "func f(user *slog.Logger) { user.Info(`b`) }")},
		{"election/b.go", logging("election", "var l = logs.New(slog.Default())")},
	} {
		if got := violations(t, tree(c.file, c.source)); len(got) != 1 {
			t.Errorf("%s:\n%s\n%d violations reported, want 1: %q", c.file, c.source, len(got), got)
		}
	}
	for _, file := range []string{"replica/sub/b.go", "e2e/sub/b.go", "internal/sub/b_test.go"} {
		if got := checkPackageComments(t, tree(file, "// sub.\n\npackage sub\n")); len(got) != 1 {
			t.Errorf("%s has no package comment; reported: %q", file, got)
		}
	}
}

// violations returns the root module's violations of the tables above.
func violations(t *testing.T, fsys fs.FS) []string {
	var found []string
	report := func(file, problem, reason string) {
		found = append(found, fmt.Sprintf("%s %s: %s", file, problem, reason))
	}
	for _, f := range parse(t, fsys, false) {
		l, ok := layerOf(f.dir)
		if !ok {
			report(f.name, "is in no layer", "add its directory to the layers table")
			continue
		}
		for _, imported := range f.imports() {
			for _, b := range bans {
				if b.forbids(f, imported) {
					report(f.name, "imports "+imported, b.reason)
				}
			}
			if f.test {
				continue
			}
			local, isLocal := strings.CutPrefix(imported+"/", module+"/")
			local = path.Clean(local)
			switch {
			case isLocal && !l.allows(local):
				report(f.name, "imports "+imported, l.dir+" may import "+list(l.allowed)+" from this module: "+l.reason)
			case !isLocal && !isStandard(imported) && slices.Contains(standardOnly, l.dir):
				report(f.name, "imports "+imported, l.dir+" imports the standard library only: "+l.reason)
			}
		}
		if !f.test && f.dir != logs && f.name != storeConfig && slices.ContainsFunc(loggerDirs, func(h string) bool {
			return under(f.dir, h)
		}) {
			for _, problem := range checkLoggers(f) {
				report(f.name, problem,
					"a user's log handler may block or call the library; wrap the logger with logs.New and use "+
						"only the result")
			}
		}
		if !f.test && slices.Contains(sequential, l.dir) {
			if construct := concurrency(f.syntax); construct != "" {
				report(f.name, "has a "+construct, l.dir+" is sequential: "+l.reason)
			}
		}
		if !f.test && slices.Contains(noGoroutines, l.dir) && startsGoroutine(f.syntax) {
			report(f.name, "starts a goroutine", l.dir+" must run in its callers' goroutines: "+l.reason)
		}
	}
	return found
}

// checkPackageComments reports packages without a package comment, including test-only ones.
func checkPackageComments(t *testing.T, fsys fs.FS) []string {
	commented := map[string]bool{}
	packages := []string{}
	for _, f := range parse(t, fsys, true) {
		if strings.HasSuffix(f.syntax.Name.Name, "_test") {
			continue
		}
		if !slices.Contains(packages, f.dir) {
			packages = append(packages, f.dir)
		}
		if f.syntax.Doc != nil {
			commented[f.dir] = true
		}
	}
	var found []string
	for _, dir := range packages {
		if !commented[dir] {
			found = append(found, "the package in "+dir+
				" has no package comment")
		}
	}
	return found
}

// layerOf returns the layer that contains dir, if any.
func layerOf(dir string) (layer, bool) {
	var best layer
	for _, l := range layers {
		if under(dir, l.dir) && len(l.dir) >= len(best.dir) {
			best = l
		}
	}
	return best, best.dir != ""
}

// allows reports whether the layer may import the package in dir.
func (l layer) allows(dir string) bool {
	own, ok := layerOf(dir)
	switch {
	case !ok:
		return false
	case own.dir == l.dir:
		// Helpers may not import each other, except for the constants of the protocol.
		return l.dir != "internal" || dir == "internal/format"
	case own.dir == "internal": // any layer may import a helper
		return !slices.Contains(standardOnly, l.dir)
	}
	return slices.ContainsFunc(l.allowed, func(m string) bool { return under(dir, m) })
}

func (b ban) forbids(f file, imported string) bool {
	if f.test && !b.tests || b.in != "" && !under(f.dir, b.in) || slices.ContainsFunc(b.except, func(e string) bool {
		return under(f.name, e)
	}) {
		return false
	}
	return slices.ContainsFunc(b.imports, func(p string) bool {
		return imported == p || !b.exact && under(imported, p)
	})
}

// under reports whether the slash-separated path name is parent or inside it. The parent "."
// matches only itself.
func under(name, parent string) bool {
	return name == parent || strings.HasPrefix(name, parent+"/")
}

// isStandard reports whether an import path belongs to the standard library, whose first path
// elements contain no dot.
func isStandard(imported string) bool {
	first, _, _ := strings.Cut(imported, "/")
	return !strings.Contains(first, ".")
}

// concurrency names the first goroutine, channel or select of a file.
func concurrency(f *ast.File) string {
	found := ""
	ast.Inspect(f, func(n ast.Node) bool {
		if found != "" {
			return false
		}
		switch n.(type) {
		case *ast.GoStmt:
			found = "go statement"
		case *ast.ChanType:
			found = "channel"
		case *ast.SelectStmt:
			found = "select"
		}
		return true
	})
	return found
}

// startsGoroutine reports whether f has a go statement or uses Go or AfterFunc.
func startsGoroutine(f *ast.File) (found bool) {
	ast.Inspect(f, func(n ast.Node) bool {
		switch n := n.(type) {
		case *ast.GoStmt:
			found = true
		case *ast.SelectorExpr:
			found = found || n.Sel.Name == "Go" || n.Sel.Name == "AfterFunc"
		}
		return !found
	})
	return found
}

// checkLoggers reports uses of log/slog other than levels and passing a *slog.Logger parameter to
// logs.New.
func checkLoggers(f file) (found []string) {
	if !slices.Contains(f.imports(), "log/slog") {
		return nil
	}
	types := map[ast.Node]bool{} // type expressions of the logger parameters
	for _, d := range f.syntax.Decls {
		fn, ok := d.(*ast.FuncDecl)
		if !ok || fn.Body == nil {
			continue
		}
		params := map[string]bool{}
		for _, p := range fn.Type.Params.List {
			if star, ok := p.Type.(*ast.StarExpr); ok && selectorName(star.X) == "slog.Logger" {
				types[star.X] = true
				for _, name := range p.Names {
					params[name.Name] = true
				}
			}
		}
		ast.Inspect(fn.Body, func(n ast.Node) bool {
			switch n := n.(type) {
			case *ast.BinaryExpr:
				if y, ok := n.Y.(*ast.Ident); ok && y.Name == "nil" {
					return false
				}
			case *ast.CallExpr:
				if selectorName(n.Fun) == "logs.New" {
					_, plain := n.Args[0].(*ast.Ident)
					return !plain
				}
			case *ast.SelectorExpr:
				if x, ok := n.X.(*ast.Ident); ok {
					if params[x.Name] {
						found = append(found, "uses an unwrapped logger")
					}
					return false // skip the field name, which may equal the parameter's
				}
			case *ast.Ident:
				if params[n.Name] {
					found = append(found, "stores or passes an unwrapped logger")
				}
			}
			return true
		})
	}
	ast.Inspect(f.syntax, func(n ast.Node) bool {
		if s, ok := n.(*ast.SelectorExpr); ok && !types[s] && strings.HasPrefix(selectorName(s), "slog.") &&
			!strings.HasPrefix(selectorName(s), "slog.Level") {
			found = append(found, "uses "+selectorName(s))
		}
		return true
	})
	return found
}

// selectorName returns "x.y" for a selector on an identifier, and "" otherwise.
func selectorName(e ast.Expr) string {
	s, ok := e.(*ast.SelectorExpr)
	if !ok {
		return ""
	}
	x, ok := s.X.(*ast.Ident)
	if !ok {
		return ""
	}
	return x.Name + "." + s.Sel.Name
}

// file is a parsed Go file.
type file struct {
	name   string // slash-separated, from the root of the tree
	dir    string
	test   bool
	source string
	set    *token.FileSet
	syntax *ast.File
}

func (f file) imports() []string {
	var paths []string
	for _, spec := range f.syntax.Imports {
		if p, err := strconv.Unquote(spec.Path.Value); err == nil {
			paths = append(paths, p)
		}
	}
	return paths
}

// parse parses the tree's Go files, skipping the directories that the go command ignores. It
// includes nested modules only if nested is true.
func parse(t *testing.T, fsys fs.FS, nested bool) []file {
	t.Helper()
	var files []file
	err := fs.WalkDir(fsys, ".", func(name string, d fs.DirEntry, err error) error {
		if err != nil {
			return err
		}
		base := path.Base(name)
		if d.IsDir() {
			if name == "." {
				return nil
			}
			if base == "testdata" || base == "vendor" || strings.HasPrefix(base, ".") || strings.HasPrefix(base, "_") {
				return fs.SkipDir
			}
			if _, err := fs.Stat(fsys, name+"/go.mod"); err == nil && !nested {
				return fs.SkipDir
			}
			return nil
		}
		if path.Ext(name) != ".go" || strings.HasPrefix(base, ".") || strings.HasPrefix(base, "_") {
			return nil
		}
		source, err := fs.ReadFile(fsys, name)
		if err != nil {
			return err
		}
		set := token.NewFileSet()
		syntax, err := parser.ParseFile(set, name, source, parser.ParseComments|parser.SkipObjectResolution)
		if err != nil {
			return err
		}
		files = append(files,
			file{name, path.Dir(name), strings.HasSuffix(base, "_test.go"), string(source), set, syntax})
		return nil
	})
	if err != nil {
		t.Fatal(err)
	}
	return files
}

func list(dirs []string) string {
	if len(dirs) == 0 {
		return "nothing"
	}
	return strings.Join(dirs, ", ")
}
