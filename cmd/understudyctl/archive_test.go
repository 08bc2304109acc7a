//go:build !noetcd

package main

import (
	"context"
	"encoding/json"
	"fmt"
	"io/fs"
	"log/slog"
	"net"
	"os"
	"path/filepath"
	"regexp"
	"slices"
	"strings"
	"sync"
	"testing"
	"time"

	"filippo.io/age"
	"google.golang.org/grpc"
	"google.golang.org/protobuf/types/known/emptypb"

	"github.com/understudy-rpc/understudy"
	"github.com/understudy-rpc/understudy/interceptor"
	"github.com/understudy-rpc/understudy/internal/testutil/process"
	"github.com/understudy-rpc/understudy/internal/testutil/testservice"
	"github.com/understudy-rpc/understudy/internal/timetext"
	"github.com/understudy-rpc/understudy/journal/archive"
	"github.com/understudy-rpc/understudy/journal/disk"
	"github.com/understudy-rpc/understudy/replica"
)

// depot is a service whose Add writes the request's number plus an offset.
type depot struct {
	offset int32
	self   *grpc.ClientConn // for Post
}

var depotDesc = testservice.Describe("test.Depot",
	testservice.Unary("Add", func(d *depot, ctx context.Context, in *item) (*item, error) {
		row, _ := items.Get(ctx, understudy.Path(in.GetName()))
		row.Number += in.GetNumber() + d.offset
		items.Put(ctx, understudy.Path(in.GetName()), row)
		return row, nil
	}),
	testservice.Unary("Post", func(d *depot, ctx context.Context, in *item) (*item, error) {
		return in, d.self.Invoke(ctx, "/test.Depot/Notify", in, new(emptypb.Empty))
	}),
	testservice.Unary("Notify", func(*depot, context.Context, *item) (*emptypb.Empty, error) {
		return new(emptypb.Empty), nil
	}).OneWay(),
	testservice.Unary("Audit", (*depot).echo),
	testservice.Unary("Read", (*depot).echo).ReadOnly()) // with an option, Describe links the descriptors

func (*depot) echo(_ context.Context, in *item) (*item, error) { return in, nil }

// archiveEnv runs replicas of depot that upload to one directory.
type archiveEnv struct {
	t                  *testing.T
	etcd, bucket, file string
	service            depot
	options            []archive.Option
}

func newArchiveEnv(t *testing.T) *archiveEnv {
	etcd, stop, err := startEtcd(t.Context(), "127.0.0.1:0", t.TempDir())
	must(t, err)
	t.Cleanup(stop)
	return &archiveEnv{t: t, etcd: etcd, bucket: t.TempDir(), file: filepath.Join(t.TempDir(), "file")}
}

// start starts a replica with an empty journal.
func (e *archiveEnv) start(opts ...replica.Option) (stop func()) {
	t := e.t
	store, err := archive.OpenDir(e.bucket)
	must(t, err)
	local, err := disk.Open(t.TempDir(), disk.Async)
	must(t, err)
	j, err := archive.Wrap(local, store, append(e.options, archive.WithInterval(20*time.Millisecond))...)
	must(t, err)

	r, err := replica.New(t.Context(), "etcd://"+e.etcd+"/depot", replica.Tables(items), append([]replica.Option{
		replica.WithName("r"), replica.WithJournal(j), replica.WithVersion("v1"), replica.WithInsecurePeers(),
		replica.WithKey("/test.Depot/Add", "name..."), replica.WithIncomingMetadata("cookie"),
		replica.WithLogger(slog.New(slog.DiscardHandler)), replica.WithDeterministic(),
	}, opts...)...)
	must(t, err)
	s := grpc.NewServer(interceptor.ServerOptions(r)...)
	r.Registrar(s).RegisterService(&depotDesc, new(e.service))
	lis, err := net.Listen("tcp", "127.0.0.1:0")
	must(t, err)

	var serving sync.WaitGroup
	serving.Go(func() {
		if err := r.Serve(context.Background(), s, lis); err != nil {
			t.Log("Serve:", err)
		}
	})
	stop = sync.OnceFunc(func() {
		_ = r.Stop(context.Background()) // it only warns about the last replica
		serving.Wait()
		_ = j.Close()
	})
	t.Cleanup(stop)
	return stop
}

func (e *archiveEnv) args(line string) []string {
	line = strings.NewReplacer("ARCHIVE", e.bucket, "FILE", e.file).Replace(line)
	return append(strings.Fields(line), "--etcd", e.etcd, "--timeout", "30s")
}

func (e *archiveEnv) want(code int, pattern, line string) {
	e.t.Helper()
	wantOutput(e.t, code, pattern, e.args(line)...)
}

// await repeats a command until its standard output matches pattern, and returns the submatches.
func (e *archiveEnv) await(pattern, line string) (match []string) {
	e.t.Helper()
	must(e.t, process.Poll(e.t.Context(), 30*time.Second, func() error {
		_, out, errOut := ctl(e.args(line)...)
		match = regexp.MustCompile("(?s)" + pattern).FindStringSubmatch(out)
		if match == nil {
			return fmt.Errorf("%s: want output matching %q, got:\n%s%s", line, pattern, out, errOut)
		}
		return nil
	}))
	return match
}

// add makes a call, waits for its upload, and returns its entry. n must be unique.
func (e *archiveEnv) add(key string, n int) (entry logEntry) {
	e.t.Helper()
	e.want(exitOK, "", fmt.Sprintf(`call depot Add {"name":%q,"number":%d} --header cookie=secret`, key, n))
	line := e.await(fmt.Sprintf(`[^\n]*"number":%d,[^\n]*`, n), "log depot ARCHIVE -o json")[0]
	must(e.t, json.Unmarshal([]byte(line), &entry))
	return entry
}

// restoreCommand returns the command that replaces the stopped group with FILE.
func (e *archiveEnv) restoreCommand() string {
	return "snapshot restore depot FILE --replaces " + e.await(`"ID": "(\w+)"`, "status depot -o json")[1]
}

const restorable = `restorable +entry`

func TestLogFiltersCalls(t *testing.T) {
	t.Parallel()
	e := newArchiveEnv(t)
	stop := e.start()
	e.await(restorable, "snapshot status ARCHIVE")
	e.want(exitOK, "", `call depot Audit {"number":1}`)
	e.add("ada", 2)
	third := e.add("ada/cash", 3)
	e.add("adam", 4)
	stop()

	for flags, want := range map[string]string{
		"":                           "1234",
		"--method Add":               "234",
		"--method /test.Depot/Audit": "1",
		"--method dd":                "",
		"--key ada":                  "23",
		"--key ada/cash/usd":         "23",
		"--key ada/shares":           "2",
		"--principal ops":            "",
		"--since 1h":                 "1234",
		"--since " + third.Time:      "34",
		"--until " + third.Time:      "123",
	} {
		code, out, errOut := ctl(e.args("log depot ARCHIVE " + flags)...)
		var got string
		for _, match := range regexp.MustCompile(`"number":(\d)`).FindAllStringSubmatch(out, -1) {
			got += match[1]
		}
		if code != exitOK || got != want || strings.Contains(out, "secret") {
			t.Errorf("log %s: want the calls %q without metadata, got:\n%s%s", flags, want, out, errOut)
		}
	}
	e.want(exitOK, `omitted 1 call without a key`, "log depot ARCHIVE --key ada")
	e.want(exitOK, `^no call matches\ntimeline .* ends with entry`, "log depot ARCHIVE --until 1h")
	e.want(exitOK, `"cookie":\["secret"\]`, "log depot ARCHIVE --metadata -o json")
	e.want(exitOK, `\(open\)`, "log depot ARCHIVE --all")
	e.want(exitFailed, `no group "shop"; name one of depot`, "log shop ARCHIVE")
	e.want(exitFailed, `no timeline "x"`, "log depot ARCHIVE --timeline x")
}

func TestLogAndRestoreDecodeOutcomes(t *testing.T) {
	t.Parallel()
	e := newArchiveEnv(t)
	stop := e.start(replica.WithOrdinaryHandlers())
	e.await(restorable, "snapshot status ARCHIVE")
	e.add("ada", 1)
	e.add("bob", 2)
	bad := e.add("ada", 10)
	stop()

	e.want(exitOK, `"kind":"call","method":"/test.Depot/Add","keys":\["bob"\],"metadata":{"cookie":\["secret"\]},`+
		`"request":{"number":2,"name":"bob"}}\n$`, "log depot ARCHIVE --key bob --metadata -o json")

	// The outcomes restore the rows, although this release would compute others.
	e.service.offset = 1000
	e.want(exitOK, "", fmt.Sprint("snapshot save depot FILE --from ARCHIVE --before ", bad.Entry))
	e.start(replica.WithOrdinaryHandlers())
	e.want(exitOK, "r is the primary", e.restoreCommand())
	e.want(exitOK, `{"number":1}`, "get depot items ada")
}

func TestRestoreFromTheArchiveCanBeUndone(t *testing.T) {
	t.Parallel()
	e := newArchiveEnv(t)
	stop := e.start()
	e.await(restorable, "snapshot status ARCHIVE")
	e.add("ada", 1)
	bad := e.add("ada", 10)
	e.add("ada", 100)

	const save = "snapshot save depot FILE --from ARCHIVE "
	e.want(exitOK, fmt.Sprintf(`last entry +%d\n`, bad.Entry), save+fmt.Sprint("--through ", bad.Entry))
	e.want(exitOK, `starts after +entry 0\n`, save+"--since 1h")
	e.want(exitFailed, "restorable ranges", save+"--before 1000")
	e.want(exitFailed, "restorable ranges", save+"--at 1h")

	for _, point := range []struct{ flags, want string }{
		{fmt.Sprint("--before ", bad.Entry), "1"},
		{"--timeline " + bad.Timeline + " --at " + bad.Time, "11"},
		{"--timeline " + bad.Timeline, "111"},
	} {
		stop()
		e.want(exitOK, `needs release +[^\n]*v1`, save+point.flags)
		stop = e.start()
		e.want(exitOK, "r is the primary", e.restoreCommand())
		e.want(exitOK, `{"number":`+point.want+`}`, "get depot items ada")
	}

	e.await(restorable+".*"+restorable, "snapshot status ARCHIVE")
	e.want(exitFailed, bad.Timeline+".*--timeline", save)
}

func TestRestoreWithTheWrongReleaseNamesTheCause(t *testing.T) {
	t.Parallel()
	e := newArchiveEnv(t)
	stop := e.start()
	e.await(restorable, "snapshot status ARCHIVE")
	e.add("ada", 1)
	stop()
	e.want(exitOK, "", "snapshot save depot FILE --from ARCHIVE")

	e.service.offset = 1
	for version, cause := range map[string]string{"v1": "/test.Depot/Add", "v2": "v1"} {
		e.etcd = newArchiveEnv(t).etcd
		e.start(replica.WithVersion(version), replica.WithoutBootstrap())
		e.want(exitFailed, cause, "snapshot restore depot FILE")
	}
}

func TestCommandsNameADamagedObject(t *testing.T) {
	t.Parallel()
	e := newArchiveEnv(t)
	objects := func() (paths []string) {
		must(t, filepath.WalkDir(e.bucket, func(path string, d fs.DirEntry, err error) error {
			if err == nil && !d.IsDir() {
				paths = append(paths, path)
			}
			return err
		}))
		return paths
	}
	stop := e.start()
	e.await(restorable, "snapshot status ARCHIVE")
	first := e.add("ada", 1)
	intact := objects()
	e.add("ada", 2)
	stop()

	var names []string
	for _, path := range objects() {
		if !slices.Contains(intact, path) {
			must(t, os.Truncate(path, 20))
			names = append(names, filepath.Base(path))
		}
	}
	damaged := "(" + strings.Join(names, "|") + ")"
	e.want(exitFailed, restorable+".*problem .*"+damaged, "snapshot status ARCHIVE")
	e.want(exitFailed, `"Object": "[^"]*`+damaged, "snapshot status ARCHIVE -o json")
	e.want(exitFailed, `"number":1,.*`+damaged+".*incomplete", "log depot ARCHIVE")

	// A failed export leaves the previous file.
	e.want(exitOK, "", fmt.Sprint("snapshot save depot FILE --from ARCHIVE --through ", first.Entry))
	e.want(exitFailed, damaged, "snapshot save depot FILE --from ARCHIVE")
	e.want(exitOK, fmt.Sprintf(`last entry +%d\n`, first.Entry), "snapshot status FILE")
}

func TestEncryptedArchiveNeedsTheIdentity(t *testing.T) {
	t.Parallel()
	newIdentity := func() (age.Recipient, string) {
		identity, err := age.GenerateX25519Identity() //nolint:staticcheck // many operators have such keys
		must(t, err)
		file := filepath.Join(t.TempDir(), "key")
		must(t, os.WriteFile(file, []byte(identity.String()), 0o600))
		return identity.Recipient(), " --identity " + file
	}
	recipient, right := newIdentity()
	_, wrong := newIdentity()

	e := newArchiveEnv(t)
	e.options = []archive.Option{archive.WithRecipients(recipient)}
	stop := e.start()
	e.await(restorable, "snapshot status ARCHIVE"+right)
	e.want(exitOK, "", `call depot Add {"name":"ada"}`)
	stop()

	for line, output := range map[string]string{
		"log depot ARCHIVE":                       `"name":"ada"`,
		"snapshot status ARCHIVE":                 restorable,
		"snapshot save depot FILE --from ARCHIVE": "needs release",
	} {
		e.want(exitFailed, "--identity", line)
		e.want(exitFailed, "--identity", line+wrong)
		e.want(exitOK, output, line+right)
	}
}

func TestExportRefusesAPointBeforeAMove(t *testing.T) {
	t.Parallel()
	e := newArchiveEnv(t)
	stop := e.start()
	e.await(restorable, "snapshot status ARCHIVE")
	e.want(exitOK, "", "shards init depot --yes")
	e.start(replica.WithShard("s2"))
	e.await(`depot\.s2.*`+restorable, "snapshot status ARCHIVE")
	before := e.add("ada", 1)
	e.want(exitOK, "", "shards move depot depot.s2 --key ada")
	after := e.add("bob", 2)
	e.want(exitOK, "", `call depot Add {"name":"ada"}`)
	e.await(`"name":"ada"`, "log depot.s2 ARCHIVE")

	for _, group := range []string{"depot", "depot.s2"} {
		save := "snapshot save " + group + " FILE --from ARCHIVE --at "
		e.want(exitFailed, "--ignore-moves", save+before.Time)
		e.want(exitOK, "one-way calls", save+after.Time)
	}
	e.want(exitOK, "", "snapshot save depot FILE --from ARCHIVE --ignore-moves --at "+before.Time)
	e.wantListedPointsExport("depot")

	// A restore can be undone, but only until the restored shard moves a slot.
	stop()
	save := "snapshot save depot FILE --from ARCHIVE --timeline " + after.Timeline
	e.want(exitOK, "", save)
	e.start()
	e.want(exitOK, "", e.restoreCommand())
	e.want(exitOK, "", "shards adopt depot depot --yes")
	e.add("bob", 3)
	e.want(exitOK, "", save)

	e.want(exitOK, "", "shards move depot depot --key ada")
	e.add("ada", 4)
	e.want(exitFailed, "moves slots.*--ignore-moves", save)
	e.wantListedPointsExport("depot")
}

func TestTimelinesOfOneSecondAreOrderedByTheirEntries(t *testing.T) {
	t.Parallel()
	second := time.Unix(1000, 0)
	timeline := func(first, last time.Duration) archive.Timeline {
		return archive.Timeline{
			Created: second,
			First:   archive.Position{Time: second.Add(first)},
			Last:    archive.Position{Time: second.Add(last)},
		}
	}
	original := timeline(0, 100*time.Millisecond)
	restored := timeline(100*time.Millisecond, 900*time.Millisecond)
	overlapping := timeline(50*time.Millisecond, 900*time.Millisecond)

	if !precedes(original, restored) || precedes(restored, original) {
		t.Error("want the original timeline to precede the one that was restored from its last entry")
	}
	if precedes(original, overlapping) || precedes(overlapping, original) {
		t.Error("want no order between timelines that overlap")
	}
}

// wantListedPointsExport saves every point of a group that snapshot status lists as restorable.
func (e *archiveEnv) wantListedPointsExport(group string) {
	e.t.Helper()
	var all archiveReport
	must(e.t, json.Unmarshal([]byte(e.await(".+", "snapshot status ARCHIVE -o json")[0]), &all))

	points := 0
	for _, t := range all {
		if t.Group != group {
			continue
		}
		for _, r := range t.Ranges {
			for k := r.First.Entry; k <= r.Last.Entry; k++ {
				const save = "snapshot save %s FILE --from ARCHIVE --timeline %s --before %d"
				e.want(exitOK, "", fmt.Sprintf(save, group, t.Timeline, k+1))
				points++
			}
		}
	}
	if points == 0 {
		e.t.Errorf("snapshot status lists no point of %s", group)
	}
}

func TestExportWarnsIfItEndsLongBeforeTheRequestedTime(t *testing.T) {
	t.Parallel()
	e := newArchiveEnv(t)
	stop := e.start()
	e.await(restorable, "snapshot status ARCHIVE")
	entry := e.add("ada", 1)
	stop()

	const save = "snapshot save depot FILE --from ARCHIVE --at "
	e.want(exitOK, `before --at.*idle.*not uploaded.*clock`, save+timetext.Format(time.Now().Add(time.Hour)))
	if code, _, errOut := ctl(e.args(save + entry.Time)...); code != exitOK || strings.Contains(errOut, "--at") {
		t.Errorf("the time of an entry: exit code %d, %s", code, errOut)
	}
}
