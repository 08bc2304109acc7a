//go:build unix

// Package quickstart runs the tutorial in docs/quickstart.md with real processes and a real etcd.
package quickstart

import (
	"bufio"
	"fmt"
	"io"
	"net/http"
	"os"
	"os/exec"
	"regexp"
	"slices"
	"strings"
	"syscall"
	"testing"
	"time"

	"github.com/understudy-rpc/understudy/internal/testutil/process"
)

const commandTimeout = 10 * time.Minute // allows for a build with an empty cache

// codeBlock captures a fenced block's file name, if one precedes it, its language and its content.
var codeBlock = regexp.MustCompile("(?s)(?:Create `([^`]+)`:\n\n)?```(\\w*)\n(.*?)```")

// processID matches a process ID in the page or in the output.
var processID = regexp.MustCompile(`(process|kill -9) (\d+)`)

// TestQuickstart follows the page: it writes each go block to a file, runs each sh block, and waits
// for the lines of each text block. It substitutes free ports and the actual process IDs.
func TestQuickstart(t *testing.T) {
	page, err := os.ReadFile("../../../docs/quickstart.md")
	check(t, err)
	etcd, err := process.FreeAddr()
	check(t, err)
	bin := t.TempDir()
	sh := startShell(t, "../../..", "GOBIN="+bin, "PATH="+bin+":"+os.Getenv("PATH"), "TMPDIR="+t.TempDir(),
		"UNDERSTUDY_ETCD="+etcd, "UNDERSTUDYCTL_LISTEN=127.0.0.1:0", "UNDERSTUDYCTL_PORT=0",
		"UNDERSTUDYCTL_TIMEOUT=1m")
	pids := map[string]string{} // by the ID in the page
	var killed, checkedFailover bool
	for _, block := range codeBlock.FindAllStringSubmatch(string(page), -1) {
		switch file, language, content := block[1], block[2], block[3]; {
		case language == "go" && file != "":
			sh.run(fmt.Sprintf("cat >%s <<'EOF'\n%sEOF\n", file, content))
		case language == "sh":
			if id := processID.FindStringSubmatch(content); id != nil {
				content = strings.Replace(content, id[2], pids[id[2]], 1)
				killed = true
			}
			sh.run(content)
		case language == "text":
			for line := range strings.Lines(content) {
				got := sh.expect(line)
				if id := processID.FindStringSubmatch(line); id != nil {
					pids[id[2]] = processID.FindStringSubmatch(got)[2]
				} else if url, ok := strings.CutPrefix(got, "status page: "); ok {
					checkStatusPage(t, strings.TrimSpace(url))
				}
			}
			checkedFailover = killed
		default:
			t.Fatalf("code block is not a named Go file, commands or expected output:\n%s", block[0])
		}
	}
	if !checkedFailover {
		t.Error("the page has no kill -9 followed by expected output")
	}

	sh.run("wait\n") // the page's last command has stopped understudyctl dev
	for _, pid := range pids {
		check(t, process.Poll(t.Context(), time.Minute, func() error {
			state, _ := exec.Command("ps", "-o", "state=", "-p", pid).Output()
			if s := strings.TrimSpace(string(state)); s != "" && s[0] != 'Z' {
				return fmt.Errorf("replica %s has outlived understudyctl dev", pid)
			}
			return nil
		}))
	}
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
			s.t.Fatalf("read shell output: %v; got %q, want %q", err, s.unmatched, want)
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
