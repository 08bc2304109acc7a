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
	"path/filepath"
	"regexp"
	"slices"
	"strings"
	"syscall"
	"testing"
	"time"
)

const (
	commandTimeout = 10 * time.Minute // allows for a build with an empty cache
	outputTimeout  = time.Minute
)

// codeBlock captures a fenced block's file name, if one precedes it, its language and its content.
var codeBlock = regexp.MustCompile("(?s)(?:Create `([^`]+)`:\n\n)?```(\\w*)\n(.*?)```")

// TestQuickstart follows the numbered steps: it writes each go block to a file, runs each sh block,
// and waits for the lines of each text block.
func TestQuickstart(t *testing.T) {
	root, err := filepath.Abs("../..")
	check(t, err)
	page, err := os.ReadFile(filepath.Join(root, "docs/quickstart.md"))
	check(t, err)
	preface, steps, _ := strings.Cut(string(page), "\n## 1. ")

	dir := t.TempDir()
	sh := startShell(t, dir, "UNDERSTUDY="+root, "ETCD="+startDev(t, root, preface))
	var killed, checkedFailover bool
	for _, block := range codeBlock.FindAllStringSubmatch(steps, -1) {
		switch file, language, content := block[1], block[2], block[3]; {
		case language == "go" && file != "":
			check(t, os.WriteFile(filepath.Join(dir, file), []byte(content), 0o600))
		case language == "sh":
			sh.run(content)
			killed = killed || strings.Contains(content, "kill -9")
		case language == "text":
			for line := range strings.Lines(content) {
				sh.expect(line, outputTimeout)
			}
			checkedFailover = killed
		default:
			t.Fatalf("code block is not a named Go file, commands or expected output:\n%s", block[0])
		}
	}
	if !checkedFailover {
		t.Error("the page has no kill -9 followed by expected output")
	}
}

// startDev runs the first command of preface on free ports, and returns the address of its etcd.
func startDev(t *testing.T, root, preface string) (etcd string) {
	t.Helper()
	sh := startShell(t, root, "UNDERSTUDYCTL_ETCD=127.0.0.1:0", "UNDERSTUDYCTL_LISTEN=127.0.0.1:0",
		"TMPDIR="+t.TempDir())
	_, err := fmt.Fprintln(sh.stdin, strings.TrimSpace(codeBlock.FindStringSubmatch(preface)[3]), "|| kill $$ &")
	check(t, err)
	check(t, sh.stdout.SetReadDeadline(time.Now().Add(commandTimeout)))
	var page string
	_, err = fmt.Fscanf(sh.reader, "etcd: %s\nstatus page: %s\n", &etcd, &page)
	check(t, err)
	resp, err := http.Get(page + "/status.json")
	check(t, err)
	defer resp.Body.Close()
	if resp.StatusCode != http.StatusOK {
		t.Fatalf("status page: %s", resp.Status)
	}
	return etcd
}

// A shell is a bash session that exits when a command fails.
type shell struct {
	t         *testing.T
	stdin     io.Writer
	stdout    *os.File
	reader    *bufio.Reader // reads stdout
	unmatched []string      // output lines that expect has read but not matched
}

// startShell starts bash in dir. When the test ends, the shell and its background jobs are killed,
// and the log files in dir are printed if the test failed.
func startShell(t *testing.T, dir string, env ...string) *shell {
	t.Helper()
	stdout, w, err := os.Pipe()
	check(t, err)
	defer w.Close()
	cmd := exec.Command("bash", "-eu")
	cmd.Dir, cmd.Stdout, cmd.Stderr = dir, w, t.Output()
	cmd.Env = append(cmd.Environ(), env...)
	cmd.SysProcAttr = &syscall.SysProcAttr{Setpgid: true}
	stdin, err := cmd.StdinPipe()
	check(t, err)
	check(t, cmd.Start())
	t.Cleanup(func() {
		_ = syscall.Kill(-cmd.Process.Pid, syscall.SIGKILL) // fails if all have exited
		_ = cmd.Wait()
		stdout.Close()
		if t.Failed() {
			logs, _ := filepath.Glob(filepath.Join(dir, "*.log"))
			for _, name := range logs {
				text, _ := os.ReadFile(name)
				t.Logf("%s:\n%s", filepath.Base(name), text)
			}
		}
	})
	sh := &shell{t: t, stdin: stdin, stdout: stdout, reader: bufio.NewReader(stdout)}
	// Kill the shell's own process group when it exits. Otherwise the replicas would keep stdout
	// open after a failed command, and would outlive an interrupted test.
	sh.run("trap 'kill -9 -$$' EXIT\n")
	return sh
}

// run executes commands and waits for those in the foreground to finish.
func (s *shell) run(commands string) {
	s.t.Helper()
	const done = "commands succeeded\n"
	s.t.Logf("$ %s", commands)
	_, err := fmt.Fprint(s.stdin, commands, "echo ", done)
	check(s.t, err)
	s.expect(done, commandTimeout)
}

// expect waits for a line of output and consumes it. Lines may arrive in any order, because
// background jobs print concurrently.
func (s *shell) expect(want string, timeout time.Duration) {
	s.t.Helper()
	check(s.t, s.stdout.SetReadDeadline(time.Now().Add(timeout)))
	for {
		if i := slices.Index(s.unmatched, want); i >= 0 {
			s.unmatched = slices.Delete(s.unmatched, i, i+1)
			return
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
