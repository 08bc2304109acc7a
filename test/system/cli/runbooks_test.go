//go:build unix

package cli

import (
	"flag"
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"slices"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/understudy-rpc/understudy"
	"github.com/understudy-rpc/understudy/journal/disk"
	"github.com/understudy-rpc/understudy/replica"
)

var runRunbooks = flag.Bool("runbooks", false, "run the runbooks; needs etcdctl, etcdutl, jq and openssl")

// incidents maps a pattern of documented commands to a function that sets up the situation for such
// a command, runs it, and checks its effect.
var incidents = map[string]func(*incident){
	`^understudyctl status`:          (*incident).status,
	`^understudyctl watch`:           (*incident).watch,
	`^understudyctl handover \w+$`:   (*incident).handOver,
	`^understudyctl handover \w+ c$`: (*incident).handOverToNamed,
	`^understudyctl inspect`:         (*incident).inspect,
	`^understudyctl promote`:         (*incident).promote,
	`^understudyctl set-min-in-sync`: (*incident).serveAlone,
	`never-primary.*--undo`:          (*incident).allowPrimary,
	`^understudyctl skip`:            (*incident).skip,
	`^understudyctl dead-letters`:    (*incident).deadLetters,
	`^understudyctl scan.*attempts`:  (*incident).failedTimers,
	`(get|scan) bank NAME`:           (*incident).pendingTask,
	`^understudyctl reattach`:        (*incident).reattach,
	`^understudyctl replace-group`:   (*incident).replace,
	`force-recover.*--without \w+$`:  (*incident).loseDisk,
	`force-recover.*--without a,b`:   (*incident).loseTwoDisks,
	`force-recover.*--accept`:        (*incident).acceptStale,
	`snapshot (save|status)`:         (*incident).save,
	`^understudyctl backup`:          (*incident).backUp,
	`ctl snapshot restore`:           (*incident).restore,
	`^etcdctl (endpoint|alarm)`:      func(in *incident) { in.run(``) },
	`^etcdctl get.*etcdctl put`:      (*incident).editRecord,
	`^etcdutl snapshot restore`:      (*incident).restoreEtcd,
	`openssl req`:                    (*incident).issueCertificates,
}

// runbookCommands returns the lines of all shell blocks, and all inline commands with arguments.
func runbookCommands(t *testing.T) (commands []string) {
	const docs = "../../../docs/"
	files, _ := filepath.Glob(docs + "runbooks/*.md")
	// The commands of these pages depend on each other. make suite NAME=disaster runs those of the
	// first, and make suite NAME=kubernetes those of the second.
	files = slices.DeleteFunc(files, func(file string) bool {
		return slices.Contains([]string{"bad-call.md", "rollout.md"}, filepath.Base(file))
	})
	pattern := regexp.MustCompile("(?s)```sh\n(.*?)```|`((?:understudyctl|etcdctl|etcdutl) [^` ]+ [^`]+)`")
	for _, file := range append(files, docs+"operations/backup.md", docs+"operations/tls.md") {
		page, err := os.ReadFile(file)
		if err != nil {
			t.Fatal(err)
		}

		// The section on the archive, which ends backup.md, needs a bucket and the user's program.
		text, _, _ := strings.Cut(string(page), "\n## Back up continuously\n")
		for _, match := range pattern.FindAllStringSubmatch(text, -1) {
			if strings.Contains(match[1], "openssl req") { // its lines depend on each other
				commands = append(commands, match[1])
				continue
			}
			for line := range strings.Lines(strings.TrimSpace(strings.ReplaceAll(match[1]+match[2], "|\n", "|"))) {
				commands = append(commands, strings.TrimSpace(line))
			}
		}
	}
	slices.Sort(commands)
	// TestProcedures in package shards runs these.
	commands = slices.DeleteFunc(commands, func(c string) bool { return strings.HasPrefix(c, "understudyctl shards") })
	return slices.Compact(commands)
}

// TestRunbooks checks that every documented command has an incident. With -runbooks it runs them.
func TestRunbooks(t *testing.T) {
	commands := runbookCommands(t)
	for pattern, play := range incidents {
		matches := regexp.MustCompile(pattern).MatchString
		if !slices.ContainsFunc(commands, matches) {
			t.Errorf("no runbook has a command that matches %q", pattern)
		}
		for _, command := range commands {
			if matches(command) && *runRunbooks {
				t.Run(command, func(t *testing.T) { play(newIncident(t, command)) })
			}
		}
		commands = slices.DeleteFunc(commands, matches)
	}
	if len(commands) > 0 {
		t.Errorf("no incident runs %q", commands)
	}
}

// incident is the environment of one documented command.
type incident struct {
	*testEnv
	command string
}

func newIncident(t *testing.T, command string) *incident {
	in := &incident{newTestEnv(t), command}
	in.stateful = true
	in.setEnv()
	t.Chdir(t.TempDir())
	for name, value := range map[string]string{
		"PATH": filepath.Dir(binary) + ":" + os.Getenv("PATH"), "ETCDCTL_ENDPOINTS": "https://" + in.etcd.Addr,
		"ETCDCTL_CACERT": in.tlsDir + "/ca.crt", "ETCDCTL_CERT": in.tlsDir + "/tls.crt",
		"ETCDCTL_KEY": in.tlsDir + "/tls.key",
	} {
		t.Setenv(name, value)
	}
	in.must(`mkdir old && cp "$ETCDCTL_CACERT" ca.crt && cp "$ETCDCTL_CERT" tls.crt && cp "$ETCDCTL_KEY" tls.key`, ``)
	return in
}

// shell runs a command line with its placeholders filled in.
func (in *incident) shell(line string) ([]byte, error) {
	if strings.Contains(line, " ID") {
		line = strings.ReplaceAll(line, " ID", " "+groupID())
	}
	cmd := exec.CommandContext(in.t.Context(), "sh", "-c", strings.NewReplacer("greeter", "test", "GROUP", "test",
		"REPLICA", "c", "NAME", "a", "DIR", "old/a", "new-etcd:2379", in.etcd.Addr, "etcd-1:2379", in.etcd.Addr,
		"--tls ada", "--tls "+in.tlsDir).Replace(line))
	return cmd.CombinedOutput()
}

func (in *incident) issueCertificates() {
	in.must("mkdir certificates && cd certificates && set -e\n"+in.command, ``)
	in.must(`cd certificates && openssl verify -CAfile ca.crt -purpose sslserver a/tls.crt`, `OK`)
	in.must(`openssl x509 -in certificates/ada/tls.crt -noout -subject -ext basicConstraints`,
		`(?s)understudy-operator.*CA:FALSE`)
}

// must runs a command line once, and checks that it succeeds with output that matches pattern.
func (in *incident) must(line, pattern string) {
	in.t.Helper()
	if out, err := in.shell(line); err != nil || !regexp.MustCompile(pattern).Match(out) {
		in.t.Errorf("%s: %v; want output matching %q, got:\n%s", line, err, pattern, out)
	}
}

// run runs the documented command.
func (in *incident) run(pattern string) { in.must(in.command, pattern) }

// await waits until the output of a command line matches pattern, whatever its exit code.
func (in *incident) await(line, pattern string) {
	in.t.Helper()
	for end := time.Now().Add(30 * time.Second); ; time.Sleep(200 * time.Millisecond) {
		out, _ := in.shell(line)
		if regexp.MustCompile(pattern).Match(out) {
			return
		}
		if time.Now().After(end) {
			in.t.Fatalf("%s: want output matching %q, got:\n%s", line, pattern, out)
		}
	}
}

func (in *incident) awaitStatus(pattern string) { in.await("understudyctl status test", pattern) }

// boot starts replicas with the directories old/NAME, and counts to 3. None of them can be evicted.
func (in *incident) boot(names ...string) (stop func()) {
	var stops []func()
	for _, name := range names {
		stops = append(stops, in.startOnDisk(name, "old/"+name, replica.WithLevel(understudy.Stable),
			replica.WithMinInSync(len(names))))
		in.command = strings.ReplaceAll(in.command, name+":7001", in.peerAddr)
		in.awaitStatus(name + ` +(primary +yes +(yes|no)|backup +yes +yes)`) // the primary waits for MinInSync
	}
	in.invoke(counterAdd, 3)
	return func() {
		for _, stop := range slices.Backward(stops) {
			stop()
		}
	}
}

func (in *incident) status() {
	in.boot("a", "b")
	in.await(in.command+" && echo healthy", `(?s)primary.*healthy\n$`)
}

func (in *incident) watch() {
	in.boot("a")
	in.must(in.command+" | grep -m 1 primary", `primary`)
}

func (in *incident) handOver() {
	in.boot("a", "b")
	in.run(`b is the primary`)
}

func (in *incident) handOverToNamed() {
	in.boot("a", "b", "c")
	in.run(`c is the primary`)
}

func (in *incident) serveAlone() {
	in.start("a", replica.WithMinInSync(2))
	in.awaitStatus(`refuses writes until 2`)
	in.run(`in-sync replicas is 1`)
	in.awaitStatus(`(?s)a +primary +yes +yes.*runs with one copy`)
	in.call(1)
}

func (in *incident) inspect() {
	in.boot("a", "b", "c")()
	for _, dir := range []string{"old/a", "old/b"} {
		j, err := disk.Open(dir, disk.Async)
		if err == nil {
			_, err = j.SetAside(1)
			_ = j.Close()
		}
		if err != nil {
			in.t.Fatal(err)
		}
	}
	in.run(`old/a\S* +a +test`)
}

func (in *incident) promote() {
	stop := in.start("a", replica.WithVersion("1"))
	in.call(1)
	in.start("b", replica.WithVersion("2"), replica.WithCompatibleVersions("1"))
	in.awaitStatus(`b +backup +yes +yes`)
	in.callMethod("FailOnB", 1)
	in.awaitStatus(`it is quarantined`)
	stop()
	in.command = strings.ReplaceAll(in.command, "REPLICA", "b")
	in.run(`b is the primary`)
}

// allowPrimary leaves only a replica that is marked never-primary.
func (in *incident) allowPrimary() {
	stop := in.start("a")
	in.start("c", replica.WithNeverPrimary())
	in.awaitStatus(`c +backup.* yes`)
	stop()

	in.run(``)
	in.awaitStatus(`c +primary`)
}

// skip only checks that the entry is recorded. TestCrashLoopIsReportedAndSkipped covers its effect.
func (in *incident) skip() {
	in.boot("a")()
	in.run(`skip call-`)
	in.awaitStatus(`skipped entries: call-`)
}

func (in *incident) deadLetters() {
	if strings.Contains(in.command, "--pending") {
		in.failingTask()
		return
	}

	in.start("a")
	in.invoke("/test.Counter/AddLater", 1)
	in.awaitStatus(`3 timers and 0 one-way calls have failed`)
	in.command = strings.NewReplacer("bank", "test", "payment-due", "add", "alice", "b").Replace(in.command)
	in.run(`understudy.timer.add +b +NotFound`)
}

func (in *incident) failedTimers() {
	in.start("a")
	in.invoke("/test.Counter/AddLater", 1)
	in.awaitStatus(`3 timers and 0 one-way calls have failed`)
	in.command = strings.NewReplacer("bank", "test", "payment-due", "add").Replace(in.command)
	in.run(`"attempts": 1`)
}

// failingTask runs a command with --pending. TestOperatorDiscardsATaskThatKillsItsProcess runs
// those of the crash loop in their real situation.
func (in *incident) failingTask() {
	in.startTask()
	in.awaitStatus(`task notify: .* 1 being retried`)

	in.command = strings.NewReplacer("bank", "test", "payout", "notify", "alice/42", "alice",
		"may have been running", "is down").Replace(in.command)
	in.await(in.command, `the receiver is down`) // retry prints nothing during an attempt
}

func (in *incident) startTask() {
	in.stateful = false
	in.hasTasks = true
	in.start("a")
	in.invoke("/test.Hooks/Notify", 1)
}

func (in *incident) pendingTask() {
	in.startTask()
	in.command = strings.NewReplacer("bank", "test", "NAME", "notify", "KEY", "alice").Replace(in.command)
	in.run(`order shipped`)
}

func (in *incident) reattach() {
	defer in.boot("a", "b", "c")()
	id := groupID()
	if strings.Contains(in.command, "--move") {
		in.startEtcd()
		in.setEnv()
	} else {
		in.must("etcdctl del --prefix /understudy/", ``)
	}
	in.await(in.command, `re-attached`) // the runbook allows repeating it until the replicas have registered
	in.awaitStatus(id)
}

func (in *incident) replace() {
	in.boot("a")()
	in.startOnDisk("a", "a")
	in.awaitStatus(`a +joining`)
	in.run(`a is the primary`)
	in.wantCount(0)
}

func (in *incident) loseDisk() {
	in.boot("a", "c")()
	in.startOnDisk("a", "old/a")
	in.awaitStatus(`a +taking.over`)
	in.run(`a is the primary`)
	in.wantCount(3)
}

func (in *incident) loseTwoDisks() {
	in.boot("c", "a", "b")()
	in.startOnDisk("c", "old/c")
	in.awaitStatus(`c +taking.over`)
	in.run(`c is the primary`)
	in.wantCount(3)
}

func (in *incident) acceptStale() {
	stop := in.boot("a")

	// The replica may still be writing. A copy whose files are from different moments is corrupt,
	// and not merely stale.
	in.await("rm -rf stale && cp -Rp old/a stale && diff -r old/a stale && echo copied", `copied`)

	in.invoke(counterAdd, 1)
	_ = in.last.Stop(in.t.Context()) // only a graceful stop records the watermark
	stop()
	in.startOnDisk("a", "stale")
	in.awaitStatus(`a +joining`)
	in.run(`a is the primary`)
	in.wantCount(3)
}

func (in *incident) save() {
	in.boot("a")
	in.must("understudyctl snapshot save test test.snap", ``)
	in.run(`checksum`)
}

func (in *incident) backUp() {
	in.boot("a")
	in.run(`saved .*\.snap`)
}

func (in *incident) restore() {
	stop := in.boot("a")
	in.must("understudyctl snapshot save test test.snap", ``)
	stop()
	if !strings.Contains(in.command, "--replaces") {
		in.must("etcdctl del --prefix /understudy/", ``)
	}
	var command sync.WaitGroup
	defer command.Wait()
	command.Go(func() { in.run(`b is the primary`) })
	in.awaitStatus(`group test \(`)
	in.startOnDisk("b", "b")
	command.Wait()
	in.wantCount(3)
}

// editRecord checks that the command removes the member, and sets inSyncRevision to its own write.
func (in *incident) editRecord() {
	in.boot("a")()
	in.run(`^OK\n`)
	in.must(`etcdctl get /understudy/GROUP/record -w json | jq -c '.kvs[0] | .mod_revision as $written |
		.value | @base64d | fromjson | [.primary.name, .inSync, .inSyncRevision - $written]'`, `^\["a",\[\],0\]`)
}

func (in *incident) restoreEtcd() {
	in.boot("a")
	in.must("etcdctl snapshot save SNAPSHOT", ``)
	in.run(``)
	in.must("etcdutl snapshot status -w json default.etcd/member/snap/db", `"revision":1\d{9}`)
}
