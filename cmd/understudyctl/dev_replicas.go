package main

import (
	"bufio"
	"cmp"
	"context"
	"encoding/json"
	"fmt"
	"io"
	"net"
	"net/http"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"sync"
	"time"
)

const (
	devPollInterval = 100 * time.Millisecond
	devRestartDelay = 2 * time.Second // long enough to see the failover on the status page
)

// A supervisor runs a command as the replicas of a development group.
type supervisor struct {
	command []string

	mu        sync.Mutex // serializes the writes to out and logs
	out, logs io.Writer
}

// devReplica is the configuration of one replica. It survives restarts, so that the new process
// reclaims the name at once.
type devReplica struct {
	name, addr, monitoring string
	env                    []string
}

// run runs three replicas until ctx is done. It fails if the first one exits before it is ready.
func (s *supervisor) run(ctx context.Context, etcd, prefix string, firstPort int) error {
	replicas, err := planReplicas(etcd, prefix, firstPort)
	if err != nil {
		return err
	}
	ctx, cancel := context.WithCancel(ctx)
	var running sync.WaitGroup
	defer running.Wait()
	defer cancel()

	s.printf(s.out, "%s\n", describeStart(s.command))

	// One at a time, so that go run compiles once, and an error is printed once.
	for _, r := range replicas {
		started := make(chan error, 1)
		running.Go(func() { s.supervise(ctx, r, started) })
		if err := <-started; ctx.Err() != nil {
			return nil
		} else if err != nil {
			return fmt.Errorf("replica %s did not start: %w", r.name, err)
		}
	}
	s.printf(s.out, "call any replica: %s %s %s\n", replicas[0].addr, replicas[1].addr, replicas[2].addr)
	s.printf(s.out, "Go clients need: UNDERSTUDY_DEV=true UNDERSTUDY_ETCD=%s (unset UNDERSTUDY_SEEDS)\n", etcd)
	<-ctx.Done()
	return nil
}

// describeStart explains the wait for the first replica. go run is silent while it compiles, which
// would look like a hang.
func describeStart(command []string) string {
	line := strings.Join(command, " ")
	if filepath.Base(command[0]) == "go" {
		return "compiling: " + line + " (the first build can take minutes)"
	}
	return "starting: " + line
}

// planReplicas assigns the names and ports.
func planReplicas(etcd, prefix string, firstPort int) (replicas []devReplica, _ error) {
	for i, name := range []string{"a", "b", "c"} {
		var ports [3]int // for clients, peers and monitoring
		if firstPort != 0 {
			ports[0] = firstPort + i
		}
		var addrs []string
		for _, port := range ports {
			lis, err := net.Listen("tcp", fmt.Sprint("127.0.0.1:", port))
			if err != nil {
				return nil, fmt.Errorf("reserve a port (see --port): %w", err)
			}
			defer lis.Close() // only at the end, so that the ports differ
			addrs = append(addrs, lis.Addr().String())
		}
		replicas = append(replicas, devReplica{name, addrs[0], addrs[2], []string{
			"UNDERSTUDY_DEV=true", "UNDERSTUDY_ETCD=" + etcd, "UNDERSTUDY_ETCD_PREFIX=" + prefix,
			"UNDERSTUDY_NAME=" + name, "UNDERSTUDY_LISTEN=" + addrs[0], "UNDERSTUDY_PEERS=" + addrs[1],
			"UNDERSTUDY_MONITORING=" + addrs[2],
			"UNDERSTUDY_SEEDS=", // the shell may still have it for the clients of go run . -dev
			"UNDERSTUDY_LOG_LEVEL=" + cmp.Or(os.Getenv("UNDERSTUDY_LOG_LEVEL"), "warn"),
		}})
	}
	return replicas, nil
}

// supervise restarts r until ctx is done. It sends one result to started: nil once r is ready, or
// the reason why its first process ended before that.
func (s *supervisor) supervise(ctx context.Context, r devReplica, started chan<- error) {
	wasReady := false
	for {
		// runOnce calls the function whenever r is ready in a new role, so report only the first.
		err := s.runOnce(ctx, r, func() {
			if !wasReady {
				wasReady = true
				started <- nil
			}
		})
		if !wasReady {
			started <- cmp.Or(err, fmt.Errorf("%s exited; it must call server.Main or server.New", s.command[0]))
			return
		}
		if ctx.Err() != nil {
			return
		}
		s.printf(s.out, "%s has stopped; restarting it in %v\n", r.name, devRestartDelay)
		select {
		case <-time.After(devRestartDelay):
		case <-ctx.Done():
			return
		}
	}
}

// runOnce runs the command until it exits or ctx is done, and prints the replica's changes of role.
func (s *supervisor) runOnce(ctx context.Context, r devReplica, onReady func()) error {
	logs, logWriter := io.Pipe()
	copied := make(chan struct{})
	go func() {
		defer close(copied)
		s.copyLines(r.name, logs)
	}()
	defer func() {
		_ = logWriter.Close()
		<-copied
	}()
	cmd := exec.CommandContext(ctx, s.command[0], s.command[1:]...)
	cmd.Env = append(os.Environ(), r.env...)
	cmd.Stdout = logWriter
	cmd.Stderr = logWriter
	cmd.WaitDelay = devPollInterval // a child of the command may hold the pipe open
	if err := cmd.Start(); err != nil {
		return err
	}
	exited := make(chan error, 1)
	go func() { exited <- cmd.Wait() }()

	// With go run the replica is a child of the command, and would outlive it.
	var replica *os.Process
	defer func() {
		if replica != nil {
			_ = replica.Kill() // the state is disposable, and the process may have exited
		}
	}()
	for role := ""; ; {
		select {
		case err := <-exited:
			return err
		case <-time.After(devPollInterval):
		}
		status, ready := r.probe(ctx)
		if replica == nil && status.PID > 0 {
			replica, _ = os.FindProcess(status.PID)
		}
		if ready && status.Role != role {
			role = status.Role
			s.printf(s.out, "%s is %s, process %d\n", r.name, role, status.PID)
			onReady()
		}
	}
}

// readiness is the body of a replica's /readyz.
type readiness struct {
	Role string
	PID  int
}

// probe returns the zero values if the replica does not respond.
func (r devReplica) probe(ctx context.Context) (status readiness, ready bool) {
	ctx, cancel := context.WithTimeout(ctx, time.Second)
	defer cancel()
	req, err := http.NewRequestWithContext(ctx, http.MethodGet, "http://"+r.monitoring+"/readyz", nil)
	if err != nil {
		return status, false
	}
	resp, err := http.DefaultClient.Do(req)
	if err != nil {
		return status, false
	}
	defer resp.Body.Close()
	err = json.NewDecoder(io.LimitReader(resp.Body, 1<<10)).Decode(&status)
	return status, err == nil && resp.StatusCode == http.StatusOK
}

// copyLines copies a replica's output, with its name before each line.
func (s *supervisor) copyLines(name string, from io.Reader) {
	for lines := bufio.NewReader(from); ; {
		line, err := lines.ReadString('\n')
		if line != "" {
			s.printf(s.logs, "%s | %s\n", name, strings.TrimSuffix(line, "\n"))
		}
		if err != nil {
			return
		}
	}
}

func (s *supervisor) printf(w io.Writer, format string, args ...any) {
	s.mu.Lock()
	defer s.mu.Unlock()
	fmt.Fprintf(w, format, args...)
}
