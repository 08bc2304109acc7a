package process

import (
	"context"
	"fmt"
	"math/rand/v2"
	"net"
	"os/exec"
	"slices"
	"sync/atomic"
	"time"
)

// Build compiles the main package pkg to the file binary, passing flags to go build.
func Build(ctx context.Context, binary, pkg string, flags ...string) error {
	ctx, cancel := context.WithTimeout(ctx, 10*time.Minute)
	defer cancel()
	args := slices.Concat([]string{"build", "-o", binary}, flags, []string{pkg})
	if out, err := exec.CommandContext(ctx, "go", args...).CombinedOutput(); err != nil {
		return fmt.Errorf("go build %s: %w\n%s", pkg, err, out)
	}
	return nil
}

// FreeAddr uses ports below the ephemeral range, so that the kernel does not assign a replica's
// port to another socket while the replica restarts.
const (
	firstPort = 12000
	numPorts  = 18000
)

var (
	portOffset = rand.Uint32N(numPorts) // separates concurrent test processes
	portsTried atomic.Uint32
)

// FreeAddr returns an unused loopback host:port. Successive calls return different ports.
func FreeAddr() (addr string, err error) {
	for range numPorts {
		addr = fmt.Sprintf("127.0.0.1:%d", firstPort+(portOffset+portsTried.Add(1))%numPorts)
		var lis net.Listener
		if lis, err = net.Listen("tcp", addr); err == nil {
			return addr, lis.Close()
		}
	}
	return "", fmt.Errorf("find a free port: %w", err)
}

// AwaitStart waits for the first line of output. It fails if the process exits, the timeout
// expires or ctx is done first.
func (p *Process) AwaitStart(ctx context.Context, timeout time.Duration) error {
	select {
	case <-p.started:
		return nil
	case <-p.done:
		return p.ExitError()
	case <-time.After(timeout):
		return fmt.Errorf("%s did not start within %v: %s", p.Name, timeout, p.State())
	case <-ctx.Done():
		return fmt.Errorf("%s did not start: %w: %s", p.Name, context.Cause(ctx), p.State())
	}
}

// Poll calls check every 20 ms until it returns nil. After the timeout it returns the last error
// from check; if ctx is done first, it returns the cause.
func Poll(ctx context.Context, timeout time.Duration, check func() error) error {
	deadline := time.After(timeout)
	for tick := time.Tick(20 * time.Millisecond); ; {
		err := check()
		if err == nil {
			return nil
		}
		select {
		case <-tick:
		case <-deadline:
			return fmt.Errorf("after %v: %w", timeout, err)
		case <-ctx.Done():
			return context.Cause(ctx)
		}
	}
}
