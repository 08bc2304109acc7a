//go:build unix

package cli

import (
	"bytes"
	"context"
	"encoding/json"
	"fmt"
	"os"
	"path/filepath"
	"regexp"
	"strings"
	"testing"
	"time"

	"github.com/understudy-rpc/understudy/internal/wire"
	"github.com/understudy-rpc/understudy/journal/disk"
	"github.com/understudy-rpc/understudy/replica"
)

// wantOutput runs a command, checks its exit code, and matches stdout and stderr against pattern.
func wantOutput(t *testing.T, code int, pattern string, args ...string) {
	t.Helper()
	got, out, errOut := ctl(args...)
	if got != code || !regexp.MustCompile(`(?s)`+pattern).MatchString(out+errOut) {
		t.Errorf("%q: exit code %d, want %d and output matching %q; got:\n%s%s", args, got, code, pattern, out,
			errOut)
	}
}

// waitForOutput repeats a command until it succeeds and its output matches pattern. The group may
// be degraded.
func waitForOutput(t *testing.T, pattern string, args ...string) {
	t.Helper()
	for end := time.Now().Add(time.Minute); ; time.Sleep(50 * time.Millisecond) {
		code, out, errOut := ctl(args...)
		if (code == exitOK || code == exitDegraded) && regexp.MustCompile(`(?s)`+pattern).MatchString(out) {
			return
		}
		if time.Now().After(end) {
			t.Fatalf("%q: timed out with exit code %d, want output matching %q; got:\n%s%s", args, code, pattern, out,
				errOut)
		}
	}
}

// setEnv passes the etcd address and the certificates to commands through the environment.
func (env *testEnv) setEnv() {
	env.t.Setenv("UNDERSTUDY_ETCD", env.etcd.Addr)
	env.t.Setenv("UNDERSTUDY_ETCD_TLS", env.tlsDir)
	env.t.Setenv("UNDERSTUDY_TLS", env.tlsDir)
	env.t.Setenv("UNDERSTUDYCTL_TIMEOUT", "30s")
}

// With --verify-turns, a handover succeeds only if the backup's output matches the primary's.
func TestHandoverVerifiesNewVersion(t *testing.T) {
	env := newTestEnv(t)
	env.setEnv()
	env.start("a", replica.WithVersion("1"))
	waitForOutput(t, "a +primary +yes +(yes|no)", "status", "test")
	env.start("b", replica.WithVersion("2"), replica.WithCompatibleVersions("1"))
	waitForOutput(t, `version 1, .*VERSION\na +primary .* 1\nb +backup +yes .* 2\n`, "status", "test")
	env.call(200)
	waitForOutput(t, `b is (already )?the primary`, "handover", "test", "b", "--verify-turns", "100")
	waitForOutput(t, `version 2, .*a +backup +yes +yes`, "status", "test")
	env.callMethod("Name", 1)
	wantOutput(t, exitFailed, `a differs from the primary in turn \d+, method /test.Echo/Name: status or`,
		"handover", "test", "a", "--verify-turns", "1000000")
}

func TestQuarantinedReleaseNeedsPromotion(t *testing.T) {
	env := newTestEnv(t)
	env.setEnv()
	stop := env.start("a", replica.WithVersion("1"))
	waitForOutput(t, "a +primary +yes +(yes|no)", "status", "test")
	env.start("b", replica.WithVersion("2"), replica.WithCompatibleVersions("1"))
	waitForOutput(t, `b +backup +yes +yes`, "status", "test")
	env.callMethod("FailOnB", 1)
	waitForOutput(t, `b is not ready: it is quarantined`, "status", "test")
	wantOutput(t, exitFailed, `b is quarantined: .*FailOnB`, "handover", "test", "b", "--verify-turns", "1")
	stop()
	wantOutput(t, exitOK, `b is the primary`, "promote", "test", "b")
}

func TestFinalizeUpgrade(t *testing.T) {
	defer func(newest uint32) { wire.Protocol = newest }(wire.Protocol)
	wire.Protocol = 2
	env := newTestEnv(t)
	env.setEnv()
	stop := env.start("a")
	waitForOutput(t, "a +primary +yes +(yes|no)", "status", "test")
	wire.Protocol = 3
	env.start("b")
	waitForOutput(t, `b +backup +yes +yes`, "status", "test")
	wantOutput(t, exitFailed, `replicas do not support protocol 3 or are not registered: a`, "finalize-upgrade", "test")
	stop()
	env.start("a")
	waitForOutput(t, `all replicas support a newer protocol.* run understudyctl finalize-upgrade test\n`, "status",
		"test")
	waitForOutput(t, `^the group's protocol is 3 from epoch \d+; [ab] is the primary\n$`, "finalize-upgrade", "test")
	wantOutput(t, exitOK, `^the group's protocol is 3, the newest that its replicas support\n$`, "finalize-upgrade",
		"test")
	env.call(1)
}

// This test runs the commands on a group of three, from creation to total failure and replacement.
func TestGroupLifecycle(t *testing.T) {
	env := newTestEnv(t)
	env.setEnv()
	wantOutput(t, exitNoPrimary, `has no group "test"`, "status", "test")
	var stops []func()
	for _, name := range []string{"a", "b", "c"} {
		stops = append(stops, env.start(name))
		waitForOutput(t, name+` +(primary|backup) +yes +yes `, "status", "test")
	}
	env.call(5)

	const ready = ` +(primary|backup) +yes +yes +[67] +0 +0.0/\d+ MiB +[01] +[\d.]+/\d+ MiB\n`
	waitForOutput(t, `^group test \([0-9a-f]+\), level Stable, epoch \d+
healthy: 3 of 3 replicas in-sync

REPLICA +ROLE +IN-SYNC +READY +EXECUTED +LAG +MEMORY +SESSIONS +STATE
a`+ready+`b`+ready+`c`+ready, "status", "test")
	_, out, _ := ctl("status", "test", "--output", "json")
	var now statusOutput
	if err := json.Unmarshal([]byte(out), &now); err != nil || len(now.Replicas) != 3 || !now.HasPrimary ||
		now.Replicas[2].Status.Executed < 6 {
		t.Errorf("unexpected JSON status (error %v): %s", err, out)
	}

	waitForOutput(t, `^b is (already )?the primary in epoch \d+\n$`, "handover", "test", "b")
	waitForOutput(t, `^a is the primary in epoch \d+\n$`, "handover", "test", "a")
	wantOutput(t, exitOK, `^a is already the primary in epoch \d+\n$`, "handover", "test", "a")
	wantOutput(t, exitFailed, `a at 127.*nobody is not in-sync`, "handover", "test", "nobody")
	waitForOutput(t, `a +primary.*handover +b -> a `, "status", "test")
	wantOutput(t, exitFailed, `this replica has its state`, "replace-group", "test", "b", "--replaces", now.ID)
	wantOutput(t, exitOK, `^the group's level is Direct from epoch \d+; [bc] is the primary\n$`, "set-level", "test",
		"direct")
	wantOutput(t, exitOK, `level is already Direct`, "set-level", "test", "direct")
	wantOutput(t, exitFailed, `quorum commit needs the level Stable`, "set-quorum-commit", "test", "on")
	wantOutput(t, exitFailed, `want 1 to 3 while 3 replicas are in-sync`, "set-min-in-sync", "test", "4")
	wantOutput(t, exitOK, `in-sync replicas is 1\n$`, "set-min-in-sync", "test", "1")
	waitForOutput(t, `"MinInSync": 1`, "status", "test", "--output", "json")
	isNewest := fmt.Sprintf(`^the group's protocol is %d, the newest that its replicas support\n$`, wire.Protocol)
	wantOutput(t, exitOK, isNewest, "finalize-upgrade", "test")
	env.call(1)
	waitForOutput(t, `level Direct.*a +backup +yes +yes`, "status", "test")
	waitForOutput(t, `^a is the primary in epoch \d+\n$`, "handover", "test", "a")
	wantOutput(t, exitFailed, `a at 127.*is not waiting for any peer`, "force-recover", "test", "--without",
		"b")
	wantOutput(t, exitOK, "^a\nb\nc\n", "__complete", "handover", "test", "")

	// Replicas reject plaintext, so without certificates only the data in etcd is shown.
	t.Setenv("UNDERSTUDY_TLS", "")
	wantOutput(t, exitDegraded,
		`unknown: .*a +primary +yes +- .*b +backup +yes +- .*using plaintext because --tls is not set`,
		"status", "test")
	wantOutput(t, exitFailed, `using plaintext because --tls is not set`, "handover", "test", "b")
	t.Setenv("UNDERSTUDY_TLS", env.tlsDir)

	for _, stop := range stops {
		stop()
	}
	wantOutput(t, exitNoPrimary, `- +gone +-.*the group is down.* is not registered`, "status", "test")
	for _, to := range []string{"", "a", "b", "c"} { // includes the last primary
		wantOutput(t, exitNoPrimary, `the last primary, .*, is no longer registered`, "handover", "test", to)
	}
	wantOutput(t, exitFailed, `no replica "a" is registered`, "replace-group", "test", "a", "--replaces", now.ID)
	env.start("a")
	env.start("b")
	waiting := regexp.MustCompile(`(?s)b +joining +(gone|no) +no .*b is not ready: it is waiting for a primary`)
	for code, out := 0, ""; !waiting.MatchString(out); {
		code, out, _ = ctl("status", "test")
		if code != exitNoPrimary {
			t.Fatalf("exit code %d while the group is down, want 3:\n%s", code, out)
		}
	}
	wantOutput(t, exitFailed, `cannot replace group 1: the current group is `+now.ID, "replace-group", "test", "b",
		"--replaces", "1")
	wantOutput(t, exitOK, `^b is the primary of the new group [0-9a-f]+\n$`, "replace-group", "test", "b",
		"--replaces", now.ID)
	waitForOutput(t, `a +backup +yes +yes.*b +primary +yes +yes`, "status", "test")
	env.call(1)
}

// lineLimiter collects output and cancels the command after a number of lines.
type lineLimiter struct {
	buf    strings.Builder
	left   int
	cancel context.CancelFunc
}

func (l *lineLimiter) Write(b []byte) (int, error) {
	l.left -= bytes.Count(b, []byte("\n"))
	if l.left <= 0 {
		l.cancel()
	}
	return l.buf.Write(b)
}

// watch keeps polling while the group does not exist, and writes one JSON line per poll.
func TestWatch(t *testing.T) {
	env := newTestEnv(t)
	watch := func(lines int) (out, errOut string) {
		t.Helper()
		ctx, cancel := context.WithTimeout(t.Context(), time.Minute)
		defer cancel()
		o := &lineLimiter{left: lines, cancel: cancel}
		e := &lineLimiter{left: lines, cancel: cancel}
		if code := run(ctx, []string{"watch", "test", "--interval", "10ms", "-o", "json", "--etcd", env.etcd.Addr,
			"--etcd-tls", env.tlsDir}, o, e); code != exitOK {
			t.Errorf("exit code %d, want 0", code)
		}
		return o.buf.String(), e.buf.String()
	}
	if out, errOut := watch(2); out != "" || strings.Count(errOut, `has no group "test"`) < 2 {
		t.Errorf("want only repeated errors while the group does not exist, got:\n%s%s", out, errOut)
	}
	env.start("a")
	waitForOutput(t, "a +primary", "status", "test", "--etcd", env.etcd.Addr, "--etcd-tls", env.tlsDir)
	out, errOut := watch(3)
	if errOut != "" {
		t.Error(errOut)
	}
	for line := range strings.Lines(out) {
		var now statusOutput
		if err := json.Unmarshal([]byte(line), &now); err != nil || now.Primary != "a" {
			t.Errorf("unexpected JSON line (error %v): %s", err, line)
		}
	}
}

// inspect reads a stopped replica's journal and reports corruption.
func TestInspect(t *testing.T) {
	env := newTestEnv(t)
	env.setEnv()
	dir := t.TempDir()
	empty := t.TempDir()
	wantOutput(t, exitFailed, "is not a journal directory", "inspect", dir)
	j, err := disk.Open(dir, disk.Async)
	if err != nil {
		t.Fatal(err)
	}
	stop := env.start("a", replica.WithJournal(j))
	waitForOutput(t, "a +primary +yes +(yes|no)", "status", "test")
	env.call(5)
	stop()
	if err := j.Close(); err != nil {
		t.Fatal(err)
	}
	if j, err = disk.Open(empty, disk.Sync); err != nil || j.Close() != nil {
		t.Fatal(err)
	}
	wantOutput(t, exitOK,
		dir+` +a +test +[0-9a-f]+ +async +\d+ +0 \(0.0 MiB\) +[67]\n`+empty+` +-.*\n`+dir+" has the newest data\n$",
		"inspect", dir, empty)
	var all []struct{ Replica string }
	_, out, _ := ctl("inspect", dir, "--output", "json")
	if err := json.Unmarshal([]byte(out), &all); err != nil || len(all) != 1 || all[0].Replica != "a" {
		t.Errorf("unexpected JSON output (error %v): %s", err, out)
	}
	if err := os.RemoveAll(filepath.Join(dir, "log")); err != nil {
		t.Fatal(err)
	}
	wantOutput(t, exitFailed, dir+` +a +test .* is corrupt: .*a journal is corrupt`, "inspect", dir)
}

func TestSkip(t *testing.T) {
	const entry = "call-42-9f3a61c0"
	env := newTestEnv(t)
	env.setEnv()
	wantOutput(t, exitUsage, "invalid entry", "skip", "test", "42")
	wantOutput(t, exitOK, "skip "+entry, "skip", "test", entry) // without a group, as before a restore
	env.start("a")
	waitForOutput(t, "a +primary +yes +yes.*skipped entries: "+entry, "status", "test")
	wantOutput(t, exitOK, "no longer skip", "skip", "test", entry, "--undo")
	wantOutput(t, exitFailed, "a is serving", "skip", "test", entry)
	wantOutput(t, exitDegraded, `"Skipped": null`, "status", "test", "--output", "json")
	wantOutput(t, exitOK, "skip "+entry, "skip", "test", entry, "--force")
}
