//go:build unix

package cli

import (
	"bytes"
	"context"
	"encoding/json"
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

// wants runs a command, and compares its exit code and what it writes, on either way, with a
// pattern.
func wantOutput(t *testing.T, code int, pattern string, args ...string) {
	t.Helper()
	got, out, errOut := ctl(args...)
	if got != code || !regexp.MustCompile(`(?s)`+pattern).MatchString(out+errOut) {
		t.Errorf("%q: exit code %d, want %d; it says, and should match %q:\n%s%s", args, got, code, pattern, out,
			errOut)
	}
}

// until runs a command again and again, until its exit code is 0 and it writes what matches.
func waitForOutput(t *testing.T, pattern string, args ...string) {
	t.Helper()
	for end := time.Now().Add(time.Minute); ; time.Sleep(50 * time.Millisecond) {
		code, out, errOut := ctl(args...)
		if code == exitOK && regexp.MustCompile(`(?s)`+pattern).MatchString(out) {
			return
		}
		if time.Now().After(end) {
			t.Fatalf("%q: exit code %d; it says, and never matches %q:\n%s%s", args, code, pattern, out, errOut)
		}
	}
}

// environment lets commands enter etcd and the replicas.
func (env *testEnv) setEnv() {
	for name, value := range map[string]string{
		"ETCD": env.etcd.Addr, "ETCD_CA": env.pem.ca, "ETCD_CERT": env.pem.cert, "ETCD_KEY": env.pem.key,
		"PEERS_CA": env.pem.ca, "PEERS_CERT": env.pem.cert, "PEERS_KEY": env.pem.key, "TIMEOUT": "30s",
	} {
		env.t.Setenv("UNDERSTUDYCTL_"+name, value)
	}
}

// A new version leads when it has said the same as the old one for long enough, and doesn't when it
// has not.
func TestHandoverVerifiesNewVersion(t *testing.T) {
	p := newTestEnv(t)
	p.setEnv()
	p.start("a", replica.WithVersion("1"))
	waitForOutput(t, "a +leading", "status", "test")
	p.start("b", replica.WithVersion("2"), replica.WithCompatibleVersions("1"))
	waitForOutput(t, `version 1, .*VERSION\na +leading .* 1\nb +following +yes .* 2\n`, "status", "test")
	p.call(200)
	waitForOutput(t, `b leads`, "handover", "test", "b", "--after-turns", "100")
	waitForOutput(t, `version 2, .*a +following +yes +yes`, "status", "test")
	p.callMethod("Name", 1)
	wantOutput(t, exitFailed, `a has said something else than the primary in turn \d+, of /test.Echo/Name: its status or`,
		"handover", "test", "a", "--after-turns", "1000000")
}

func TestQuarantinedReleaseNeedsPromotion(t *testing.T) {
	p := newTestEnv(t)
	p.setEnv()
	stop := p.start("a", replica.WithVersion("1"))
	waitForOutput(t, "a +leading", "status", "test")
	p.start("b", replica.WithVersion("2"), replica.WithCompatibleVersions("1"))
	waitForOutput(t, `b +following +yes +yes`, "status", "test")
	p.callMethod("FailOnB", 1)
	waitForOutput(t, `b isn't ready: it is quarantined`, "status", "test")
	wantOutput(t, exitFailed, `b is quarantined: .*FailOnB`, "handover", "test", "b", "--after-turns", "1")
	stop()
	wantOutput(t, exitOK, `b is the primary`, "promote", "test", "b")
}

// The library is upgraded, and so is its protocol then.
func TestFinalizeUpgrade(t *testing.T) {
	p := newTestEnv(t)
	p.setEnv()
	stop := p.start("a")
	waitForOutput(t, "a +leading", "status", "test")
	was := wire.Protocol
	wire.Protocol = was + 1
	defer func() { wire.Protocol = was }()
	p.start("b")
	waitForOutput(t, `b +following +yes +yes`, "status", "test")
	wantOutput(t, exitFailed, `these replicas don't speak protocol 2, or aren't registered: a`, "protocol", "test")
	stop()
	p.start("a")
	waitForOutput(t, `all replicas are of a new version.* run understudyctl protocol test\n`, "status", "test")
	waitForOutput(t, `^the group's protocol is 2, from epoch \d+ on, which [ab] leads\n$`, "protocol", "test")
	wantOutput(t, exitOK, `^the group's protocol is 2, the newest that its replicas speak\n$`, "protocol", "test")
	p.call(1)
}

// A group from its first day to its end, and after, as an operator sees it.
func TestGroupLifecycle(t *testing.T) {
	p := newTestEnv(t)
	p.setEnv()
	wantOutput(t, exitNoPrimary, `has no group "test"`, "status", "test")
	var stops []func()
	for _, name := range []string{"a", "b", "c"} {
		stops = append(stops, p.start(name))
		waitForOutput(t, name+` +(leading|following) +yes +yes `, "status", "test")
	}
	p.call(5)

	const ready = ` +(leading|following) +yes +yes +[67] +0 +0.0/\d+ MiB +[01]\n`
	waitForOutput(t, `^group test \([0-9a-f]+\), level Reflected, epoch \d+

REPLICA +ROLE +IN-SYNC +READY +EXECUTED +LAG +MEMORY +SESSIONS
a`+ready+`b`+ready+`c`+ready, "status", "test")
	_, out, _ := ctl("status", "test", "--output", "json")
	var now statusOutput
	if err := json.Unmarshal([]byte(out), &now); err != nil || len(now.Replicas) != 3 || !now.HasPrimary ||
		now.Replicas[2].Status.Executed < 6 {
		t.Errorf("%v in %s", err, out)
	}

	waitForOutput(t, `^b leads(, in| already, in) epoch \d+\n$`, "handover", "test", "b")
	waitForOutput(t, `^a leads, in epoch \d+\n$`, "handover", "test", "a")
	wantOutput(t, exitOK, `^a leads already, in epoch \d+\n$`, "handover", "test", "a")
	wantOutput(t, exitFailed, `a at 127.*nobody isn't in-sync`, "handover", "test", "nobody")
	wantOutput(t, exitOK, `a +leading.*last failover at .*: from b to a, within `, "status", "test")
	wantOutput(t, exitFailed, `has the group's state`, "new-group", "test", "b", "--replaces", now.ID)
	wantOutput(t, exitOK, `^the group's level is Stable, from epoch \d+ on, which [bc] leads\n$`, "level", "test",
		"stable")
	wantOutput(t, exitOK, `level is Stable already`, "level", "test", "stable")
	wantOutput(t, exitFailed, `level can't be raised to Reflected`, "level", "test", "reflected")
	wantOutput(t, exitOK, `^the group's protocol is 1, the newest that its replicas speak\n$`, "protocol", "test")
	p.call(1)
	waitForOutput(t, `level Stable.*a +following +yes +yes`, "status", "test")
	waitForOutput(t, `^a leads, in epoch \d+\n$`, "handover", "test", "a")
	wantOutput(t, exitFailed, `a at 127.*this replica waits for nobody's disk`, "recover", "test", "--without", "b")
	wantOutput(t, exitOK, "^a\nb\nc\n", "__complete", "handover", "test", "")

	// Without the replicas' certificates there is what etcd knows. In plaintext they don't answer.
	t.Setenv("UNDERSTUDYCTL_PEERS_CA", "")
	t.Setenv("UNDERSTUDYCTL_PEERS_CERT", "")
	t.Setenv("UNDERSTUDYCTL_PEERS_KEY", "")
	wantOutput(t, exitOK, `a +primary +yes +- .*b +backup +yes +- .*in plaintext, since there is no --peers-cert`,
		"status", "test")
	wantOutput(t, exitFailed, `in plaintext, since there is no --peers-cert`, "handover", "test", "b")
	t.Setenv("UNDERSTUDYCTL_PEERS_CA", p.pem.ca)
	t.Setenv("UNDERSTUDYCTL_PEERS_CERT", p.pem.cert)
	t.Setenv("UNDERSTUDYCTL_PEERS_KEY", p.pem.key)

	for _, stop := range stops {
		stop()
	}
	wantOutput(t, exitNoPrimary, `- +gone +-.*the group is down.*'s process is gone`, "status", "test")
	for _, to := range []string{"", "a", "b", "c"} { // the last primary among them
		wantOutput(t, exitNoPrimary, `the process of its last primary, .*, is gone`, "handover", "test", to)
	}
	wantOutput(t, exitFailed, `no replica "a" is registered`, "new-group", "test", "a", "--replaces", now.ID)
	p.start("a")
	p.start("b")
	waits := regexp.MustCompile(`(?s)b +joining +(gone|no) +no .*b isn't ready: it waits for a primary`)
	for code, out := 0, ""; !waits.MatchString(out); {
		if code, out, _ = ctl("status", "test"); code != exitNoPrimary {
			t.Fatalf("exit code %d, of a group that is down:\n%s", code, out)
		}
	}
	wantOutput(t, exitFailed, `the group to be replaced is 1, and there is group `+now.ID, "new-group", "test", "b",
		"--replaces", "1")
	wantOutput(t, exitOK, `^b leads the group [0-9a-f]+\n$`, "new-group", "test", "b", "--replaces", now.ID)
	waitForOutput(t, `a +following +yes +yes.*b +leading +yes +yes`, "status", "test")
	p.call(1)
}

// looks ends a command after some lines.
type lineLimiter struct {
	buf    strings.Builder
	left   int
	cancel context.CancelFunc
}

func (l *lineLimiter) Write(b []byte) (int, error) {
	if l.left -= bytes.Count(b, []byte("\n")); l.left <= 0 {
		l.cancel()
	}
	return l.buf.Write(b)
}

// watch goes on while there is nothing to see, and writes one line of JSON for each look.
func TestWatch(t *testing.T) {
	p := newTestEnv(t)
	watch := func(lines int) (out, errOut string) {
		t.Helper()
		ctx, cancel := context.WithTimeout(t.Context(), time.Minute)
		defer cancel()
		o, e := &lineLimiter{left: lines, cancel: cancel}, &lineLimiter{left: lines, cancel: cancel}
		if code := run(ctx, []string{"watch", "test", "--every", "10ms", "-o", "json", "--etcd", p.etcd.Addr,
			"--etcd-ca", p.pem.ca, "--etcd-cert", p.pem.cert, "--etcd-key", p.pem.key}, o, e); code != exitOK {
			t.Errorf("exit code %d", code)
		}
		return o.buf.String(), e.buf.String()
	}
	if out, errOut := watch(2); out != "" || strings.Count(errOut, `has no group "test"`) < 2 {
		t.Errorf("without a group:\n%s%s", out, errOut)
	}
	p.start("a")
	waitForOutput(t, "a +primary", "status", "test", "--etcd", p.etcd.Addr, "--etcd-ca", p.pem.ca, "--etcd-cert", p.pem.cert,
		"--etcd-key", p.pem.key)
	out, errOut := watch(3)
	if errOut != "" {
		t.Error(errOut)
	}
	for line := range strings.Lines(out) {
		var now statusOutput
		if err := json.Unmarshal([]byte(line), &now); err != nil || now.Primary != "a" {
			t.Errorf("%v in %s", err, line)
		}
	}
}

// What a replica has left on disk can be read without it, and damage is named.
func TestInspect(t *testing.T) {
	p := newTestEnv(t)
	p.setEnv()
	dir, empty := t.TempDir(), t.TempDir()
	wantOutput(t, exitFailed, "isn't a journal's directory", "inspect", dir)
	j, err := disk.Open(dir, disk.Async)
	if err != nil {
		t.Fatal(err)
	}
	stop := p.start("a", replica.WithJournal(j))
	waitForOutput(t, "a +leading", "status", "test")
	p.call(5)
	stop()
	if err := j.Close(); err != nil {
		t.Fatal(err)
	}
	if j, err = disk.Open(empty, disk.Sync); err != nil || j.Close() != nil {
		t.Fatal(err)
	}
	wantOutput(t, exitOK, dir+` +a +test +[0-9a-f]+ +async +\d+ +0 \(0.0 MiB\) +[67]\n`+empty+` +-.*\n`+dir+" has most\n$",
		"inspect", dir, empty)
	var all []struct{ Replica string }
	_, out, _ := ctl("inspect", dir, "--output", "json")
	if err := json.Unmarshal([]byte(out), &all); err != nil || len(all) != 1 || all[0].Replica != "a" {
		t.Errorf("%v in %s", err, out)
	}
	if err := os.RemoveAll(filepath.Join(dir, "log")); err != nil {
		t.Fatal(err)
	}
	wantOutput(t, exitFailed, dir+` +a +test .* is damaged: .*something is damaged`, "inspect", dir)
}

func TestSkip(t *testing.T) {
	const entry = "call-42-9f3a61c0"
	p := newTestEnv(t)
	p.setEnv()
	wantOutput(t, exitUsage, "invalid entry", "skip", "test", "42")
	wantOutput(t, exitOK, "skip "+entry, "skip", "test", entry) // without a group, as during RecoverFrom
	p.start("a")
	waitForOutput(t, "a +leading +yes +yes.*skipped entries: "+entry, "status", "test")
	wantOutput(t, exitOK, "no longer skip", "skip", "test", entry, "--undo")
	wantOutput(t, exitFailed, "a is serving", "skip", "test", entry)
	wantOutput(t, exitOK, `"Skipped": null`, "status", "test", "--output", "json")
	wantOutput(t, exitOK, "skip "+entry, "skip", "test", entry, "--force")
}
