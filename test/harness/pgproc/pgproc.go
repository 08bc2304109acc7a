//go:build unix

// Package pgproc runs PostgreSQL as a process, with one empty database. It installs the pinned
// programs from conda-forge on first use, which needs micromamba.
package pgproc

import (
	"context"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"strconv"
	"strings"
	"sync"
	"syscall"
	"time"

	"github.com/understudy-rpc/understudy/internal/testutil/process"
)

const (
	release      = "postgresql=18.6"
	startTimeout = 2 * time.Minute
)

// A Server is one PostgreSQL server on a loopback address. It requires no password.
type Server struct {
	bin, dir, port string
	settings       []string
	proc           *process.Process
}

// Start creates a database in dir, and waits until it accepts queries. The working directory must
// be in a module that requires Understudy. Each setting has the form --name=value.
func Start(ctx context.Context, dir string, settings ...string) (*Server, error) {
	return create(ctx, dir, settings, "initdb", "-U", "postgres", "-A", "trust", "-E", "UTF8", "--no-locale")
}

// StartStandby copies s to dir, and waits until the copy accepts queries. It has the settings of s,
// and follows its log.
func (s *Server) StartStandby(ctx context.Context, dir string) (*Server, error) {
	return create(ctx, dir, s.settings, "pg_basebackup", "--write-recovery-conf", "--checkpoint=fast", "-d", s.URL())
}

// create fills dir with one of PostgreSQL's programs, and starts a server on it.
func create(ctx context.Context, dir string, settings []string, program string, args ...string) (*Server, error) {
	bin, err := install(ctx)
	if err != nil {
		return nil, err
	}
	addr, err := process.FreeAddr()
	if err != nil {
		return nil, err
	}

	s := &Server{bin: bin, dir: dir, settings: settings}
	_, s.port, _ = strings.Cut(addr, ":")
	_, err = output(ctx, s.command(program, append(args, "-D", dir, "--no-sync")...)...)
	if err != nil {
		return nil, err
	}
	return s, s.start(ctx)
}

// installing keeps parallel tests from deleting each other's unfinished installation.
var installing sync.Mutex

// install returns the directory of PostgreSQL's programs, which it installs if they are missing.
func install(ctx context.Context) (bin string, err error) {
	root, err := output(ctx, "go", "list", "-m", "-f", "{{.Dir}}", "github.com/understudy-rpc/understudy")
	if err != nil {
		return "", err
	}

	installing.Lock()
	defer installing.Unlock()
	return output(ctx, filepath.Join(root, "tools", "conda.sh"), release)
}

// command returns the command line of one of the server's programs.
func (s *Server) command(program string, args ...string) []string {
	return withoutRoot(append([]string{filepath.Join(s.bin, program)}, args...))
}

// withoutRoot adapts the command line of a program that refuses to run as root. Root runs it under
// another ID in a user namespace.
func withoutRoot(line []string) []string {
	if os.Geteuid() != 0 {
		return line
	}
	return append([]string{"unshare", "--map-user=1", "--map-group=1"}, line...)
}

func (s *Server) start(ctx context.Context) (err error) {
	line := s.command("postgres", "-D", s.dir, "-h", "127.0.0.1", "-p", s.port, "-k", "")
	line = append(line, s.settings...)
	if s.proc, err = process.Start(process.Spec{Name: "postgres", Program: line[0], Args: line[1:]}); err != nil {
		return err
	}

	err = process.Poll(ctx, startTimeout, func() error {
		_, err := s.Query(ctx, "SELECT 1")
		return err
	})
	if err != nil {
		s.Close()
		return fmt.Errorf("start postgres: %w\n%s", err, s.proc.Log())
	}
	return nil
}

// PID returns the ID of the server's first process, which is the parent of all others.
func (s *Server) PID() int { return s.proc.PID() }

// URL returns the location of the database.
func (s *Server) URL() string { return urlOf(s.port) }

func urlOf(port string) string { return "postgres://postgres@127.0.0.1:" + port + "/postgres" }

// Env returns the variables, as NAME=value, with which a client uses the database.
func (s *Server) Env() []string {
	return []string{"PGHOST=127.0.0.1", "PGPORT=" + s.port, "PGUSER=postgres", "PGDATABASE=postgres"}
}

// Query runs psql, and returns one line for each row, with | between the columns.
func (s *Server) Query(ctx context.Context, sql string) (string, error) {
	return output(ctx, filepath.Join(s.bin, "psql"), "-XqAt", s.URL(), "-c", sql)
}

// QueryInt runs a query whose result is one integer.
func (s *Server) QueryInt(ctx context.Context, sql string) (int, error) {
	text, err := s.Query(ctx, sql)
	if err != nil {
		return 0, err
	}
	return strconv.Atoi(text)
}

// Crash ends the server as Close does, and waits until it has recovered from its log.
func (s *Server) Crash(ctx context.Context) error {
	s.Close()
	return s.start(ctx)
}

// Close ends all processes of the server at once, without a checkpoint. SIGKILL would reach only
// the first of them, and leave the shared memory behind.
func (s *Server) Close() {
	if !s.proc.Exited() {
		_ = syscall.Kill(s.proc.PID(), syscall.SIGQUIT) // it may have exited meanwhile
	}
	<-s.proc.Done
}

func output(ctx context.Context, line ...string) (string, error) {
	var stderr strings.Builder
	cmd := exec.CommandContext(ctx, line[0], line[1:]...)
	cmd.Stderr = &stderr
	out, err := cmd.Output()
	if err != nil {
		return "", fmt.Errorf("%s: %w\n%s", cmd, err, &stderr)
	}
	return strings.TrimSpace(string(out)), nil
}
