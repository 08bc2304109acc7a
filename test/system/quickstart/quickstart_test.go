//go:build unix

// Package quickstart follows docs/quickstart.md and docs/tutorial.md with real processes and etcd.
package quickstart

import (
	"bufio"
	"cmp"
	"flag"
	"fmt"
	"io"
	"net/http"
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"slices"
	"strings"
	"syscall"
	"testing"
	"time"

	"github.com/understudy-rpc/understudy/internal/testutil/process"
)

const commandTimeout = 10 * time.Minute // allows for a build with an empty cache

var (
	full    = flag.Bool("full", false, "also follow the tutorial, and execute the steps of the Dockerfile")
	release = flag.String("release", "",
		"follow the pages of the release in this `directory`, and install it from GOPROXY")
)

// codeBlock captures the file that the line before a fenced block names, if any, and the block's
// language and content.
var codeBlock = regexp.MustCompile("(?s)(?:(?:Write|Edit) `([^`]+)`(?: again)?:\n\n)?```(\\w*)\n(.*?)```")

// processID matches a process ID in the page or in the output.
var processID = regexp.MustCompile(`(process|kill -9|kill) (\d+)`)

func TestQuickstart(t *testing.T) {
	r := newReader(t)
	blocks := readBlocks(t, "quickstart.md")[1:]

	// A reader may export the variable that go run . -dev prints.
	banner := slices.IndexFunc(blocks, func(b block) bool { return strings.Contains(b.content, "UNDERSTUDY_SEEDS=") })
	export := block{language: "sh", content: "export UNDERSTUDY_SEEDS=127.0.0.1:7381\n"}
	r.follow(slices.Insert(blocks, banner+1, export))
}

func TestTutorial(t *testing.T) {
	if !*full {
		t.Skip("needs -full; run make suite NAME=quickstart")
	}
	r := newReader(t)
	r.follow(readBlocks(t, "tutorial.md"))
}

// No container engine is needed: a script executes the steps on this machine. An image cannot see
// the checkout at the path in go.mod, so the test points that path to nothing, and passes a copy of
// the checkout as the second build context. The suite check-install covers a release's Dockerfile.
func TestDockerfileBuildsWithACheckoutOutsideItsContext(t *testing.T) {
	if !*full {
		t.Skip("needs -full; run make suite NAME=quickstart")
	}
	r := newReader(t)
	r.run(`understudyctl init greeter
(cd greeter && go mod tidy -diff && go vet ./... && go test ./...)
grep -F -- "--build-context understudy=" greeter/Dockerfile | grep -qF "$CHECKOUT"
sed -i.orig 's#=> .*#=> /no/checkout#' greeter/go.mod
if go -C greeter list -deps . >/dev/null 2>&1; then exit 1; fi
mkdir copy
(cd "$CHECKOUT" && git ls-files -z | tar -c --null -T -) | tar -x -C copy
"$CHECKOUT/tools/run-dockerfile.sh" "$PWD/greeter" "$PWD/docker" understudy="$PWD/copy"
`)
}

// A block is a fenced block of a page. file is empty unless the page says to write or edit one.
type block struct{ file, language, content string }

func readBlocks(t *testing.T, page string) (blocks []block) {
	text, err := os.ReadFile(filepath.Join(cmp.Or(*release, "../../.."), "docs", page))
	check(t, err)
	for _, m := range codeBlock.FindAllStringSubmatch(string(text), -1) {
		blocks = append(blocks, block{m[1], m[2], m[3]})
	}
	return blocks
}

// A reader follows a page in one shell. It substitutes free ports and the actual process IDs.
type reader struct {
	*shell
	etcd       string
	standalone string            // the address of go run . -dev
	pids       map[string]string // by the ID in the page
}

// newReader installs understudyctl, and returns a reader in an empty directory outside the
// checkout.
func newReader(t *testing.T) *reader {
	checkout, err := filepath.Abs("../../..")
	check(t, err)
	etcd, err := process.FreeAddr()
	check(t, err)
	standalone, err := process.FreeAddr()
	check(t, err)
	bin := t.TempDir()
	sh := startShell(t, t.TempDir(), "CHECKOUT="+checkout, "GOBIN="+bin, "PATH="+bin+":"+os.Getenv("PATH"),
		"TMPDIR="+t.TempDir(), "UNDERSTUDYCTL_LISTEN=127.0.0.1:0", "UNDERSTUDYCTL_PORT=0",
		"UNDERSTUDYCTL_TIMEOUT=1m")
	sh.run(installCommand(t))
	return &reader{shell: sh, etcd: etcd, standalone: standalone, pids: map[string]string{}}
}

// installCommand returns the command that installs the understudyctl under test.
func installCommand(t *testing.T) string {
	printed := readBlocks(t, "quickstart.md")[0].content
	switch {
	case *release != "":
		return printed
	case strings.HasPrefix(printed, "go install "):
		// The page installs the latest release, which lacks the changes in the working tree.
		return `go -C "$CHECKOUT/cmd/understudyctl" install .` + "\n"
	default:
		return `(cd "$CHECKOUT"` + "\n" + printed + ")\n"
	}
}

// follow writes or edits each named file, runs each sh block, and waits for the lines of each text
// block. The page must show the output after a kill -9, and must stop all that it has started.
func (r *reader) follow(blocks []block) {
	var killed, checkedRecovery bool
	for _, b := range blocks {
		switch {
		case b.file != "" && b.language == "diff":
			r.edit(b.file, b.content)
		case b.file != "":
			check(r.t, os.WriteFile(r.path(b.file), []byte(b.content), 0o600))
		case b.language == "sh":
			commands := r.useFreePorts(b.content)
			if id := processID.FindStringSubmatch(commands); id != nil {
				commands = strings.Replace(commands, id[2], r.pids[id[2]], 1)
			}
			killed = killed || strings.Contains(commands, "kill -9")
			r.run(commands)
		case b.language == "text":
			r.expectLines(b.content)
			checkedRecovery = killed
		default:
			r.t.Fatalf("code block is not a named file, commands or expected output:\n%s", b.content)
		}
	}
	if !checkedRecovery {
		r.t.Error("the page has no kill -9 followed by expected output")
	}

	r.run("wait\n")
	for _, pid := range r.pids {
		check(r.t, process.Poll(r.t.Context(), time.Minute, func() error {
			state, _ := exec.Command("ps", "-o", "state=", "-p", pid).Output()
			if s := strings.TrimSpace(string(state)); s != "" && s[0] != 'Z' {
				return fmt.Errorf("replica %s has outlived understudyctl dev", pid)
			}
			return nil
		}))
	}
}

// useFreePorts replaces the default addresses in commands. It names etcd only once that runs,
// because the variable would make go run . -dev join a group.
func (r *reader) useFreePorts(commands string) string {
	return strings.NewReplacer(
		"127.0.0.1:2379", r.etcd,
		"127.0.0.1:7381", r.standalone,
		"go run . -dev", "go run . -dev -listen "+r.standalone,
		"understudyctl dev", "export UNDERSTUDY_ETCD="+r.etcd+"\nunderstudyctl dev",
	).Replace(commands)
}

func (r *reader) expectLines(lines string) {
	for line := range strings.Lines(lines) {
		got := r.expect(line)
		if id := processID.FindStringSubmatch(line); id != nil {
			r.pids[id[2]] = processID.FindStringSubmatch(got)[2]
		} else if url, ok := strings.CutPrefix(got, "status page: "); ok {
			checkStatusPage(r.t, strings.TrimSpace(url))
		}
	}
}

// path returns the path of a file in the shell's working directory.
func (r *reader) path(file string) string {
	out := filepath.Join(r.t.TempDir(), "pwd")
	r.run("pwd >'" + out + "'\n")
	dir, err := os.ReadFile(out)
	check(r.t, err)
	return filepath.Join(strings.TrimSpace(string(dir)), file)
}

// edit applies one hunk without a header, which must match in exactly one place.
func (r *reader) edit(file, hunk string) {
	var before, after string
	for line := range strings.Lines(hunk) {
		if line[0] != '+' {
			before += line[1:]
		}
		if line[0] != '-' {
			after += line[1:]
		}
	}
	path := r.path(file)
	content, err := os.ReadFile(path)
	check(r.t, err)
	if n := strings.Count(string(content), before); n != 1 {
		r.t.Fatalf("%s has these lines %d times, want once:\n%s", file, n, before)
	}
	check(r.t, os.WriteFile(path, []byte(strings.Replace(string(content), before, after, 1)), 0o600))
}

func checkStatusPage(t *testing.T, url string) {
	t.Helper()
	resp, err := http.Get(url + "/status.json")
	check(t, err)
	defer resp.Body.Close()
	if resp.StatusCode != http.StatusOK {
		t.Fatalf("status page: %s", resp.Status)
	}
}

// A shell is a bash session that exits when a command fails.
type shell struct {
	t         *testing.T
	stdin     io.Writer
	stdout    *os.File
	reader    *bufio.Reader // reads stdout
	unmatched []string      // output lines that expect has read but not matched
}

// startShell starts bash in dir. When the test ends, the shell and its background jobs are killed.
func startShell(t *testing.T, dir string, env ...string) *shell {
	t.Helper()
	stdout, w, err := os.Pipe()
	check(t, err)
	defer w.Close()
	cmd := exec.Command("bash", "-eu")
	cmd.Dir, cmd.Stdout, cmd.Stderr = dir, w, io.MultiWriter(t.Output(), closeOnFailure{stdout})
	cmd.Env = append(cmd.Environ(), env...)
	cmd.SysProcAttr = &syscall.SysProcAttr{Setpgid: true}
	stdin, err := cmd.StdinPipe()
	check(t, err)
	check(t, cmd.Start())
	t.Cleanup(func() {
		_ = syscall.Kill(-cmd.Process.Pid, syscall.SIGKILL) // fails if all have exited
		_ = cmd.Wait()
		stdout.Close()
	})
	sh := &shell{t: t, stdin: stdin, stdout: stdout, reader: bufio.NewReader(stdout)}
	// Kill the shell's own process group when it exits. Otherwise the replicas would keep stdout
	// open after a failed command, and would outlive an interrupted test.
	sh.run("trap 'kill -9 -$$' EXIT\n")
	return sh
}

// closeOnFailure closes a file when understudyctl reports an error. The shell ignores the failure
// of a background job, so expect would wait for its timeout.
type closeOnFailure struct{ file *os.File }

func (c closeOnFailure) Write(p []byte) (int, error) {
	if strings.Contains(string(p), "understudyctl: ") {
		_ = c.file.Close()
	}
	return len(p), nil
}

// run executes commands and waits for those in the foreground to finish.
func (s *shell) run(commands string) {
	s.t.Helper()
	const done = "commands succeeded\n"
	s.t.Logf("$ %s", commands)
	_, err := fmt.Fprint(s.stdin, commands, "echo ", done)
	check(s.t, err)
	s.expect(done)
}

// variable matches the numbers that differ between runs.
var variable = regexp.MustCompile(`(process |127\.0\.0\.1:)\d+`)

// expect waits for a line of output, consumes it and returns it. Lines may arrive in any order,
// because background jobs print concurrently.
func (s *shell) expect(want string) string {
	s.t.Helper()
	check(s.t, s.stdout.SetReadDeadline(time.Now().Add(commandTimeout)))
	matches := func(line string) bool {
		return variable.ReplaceAllString(line, "$1") == variable.ReplaceAllString(want, "$1")
	}
	for {
		if i := slices.IndexFunc(s.unmatched, matches); i >= 0 {
			line := s.unmatched[i]
			s.unmatched = slices.Delete(s.unmatched, i, i+1)
			return line
		}
		line, err := s.reader.ReadString('\n')
		if err != nil {
			s.t.Fatalf("read shell output: %v; want %q, got:\n%s", err, want, strings.Join(s.unmatched, ""))
		}
		s.unmatched = append(s.unmatched, line)
	}
}

func check(t *testing.T, err error) {
	t.Helper()
	if err != nil {
		t.Fatal(err)
	}
}
