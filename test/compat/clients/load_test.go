//go:build unix

package clients

import (
	"bufio"
	"context"
	"fmt"
	"io"
	"os"
	"os/exec"
	"sync/atomic"

	"github.com/understudy-rpc/understudy/internal/testutil/process"
)

// client is a client process and the results that it has printed.
type client struct {
	name, addrs     string
	stdin           io.WriteCloser
	calls, streamed atomic.Int64

	done             chan struct{} // closed when the process has exited and the fields below are final
	err              error
	failed, replayed int
	positions        map[string]int // of the acknowledged texts
}

func startClient(ctx context.Context, name, addrs, program, arg string) (*client, error) {
	c := &client{name: name, addrs: addrs, done: make(chan struct{}), positions: map[string]int{}}
	cmd := exec.CommandContext(ctx, program, arg, addrs)
	cmd.Stderr = os.Stderr
	stdout, err := cmd.StdoutPipe()
	if err != nil {
		return nil, err
	}
	if c.stdin, err = cmd.StdinPipe(); err != nil {
		return nil, err
	}
	if err := cmd.Start(); err != nil {
		return nil, err
	}
	go func() {
		defer close(c.done)
		for lines := bufio.NewScanner(stdout); lines.Scan(); {
			c.record(lines.Text())
		}
		c.err = cmd.Wait()
	}()
	return c, nil
}

func (c *client) record(line string) {
	var outcome, text string
	var position int
	if _, err := fmt.Sscan(line, &outcome, &text, &position); err != nil || outcome == "failed" {
		fmt.Printf("%s: %s\n", c.name, line)
		c.failed++
		return
	}
	c.positions[text] = position
	if outcome == "streamed" {
		c.streamed.Add(1)
		return
	}
	c.calls.Add(1)
	if outcome == "replayed" {
		c.replayed++
	}
}

func (c *client) await(ctx context.Context, what string, counter *atomic.Int64, want int64) error {
	return process.Poll(ctx, stepTimeout, func() error {
		if counter.Load() < want {
			return fmt.Errorf("%s completes no %s", c.name, what)
		}
		return nil
	})
}

// exchange makes each client send a message on its stream to addrs, and waits for the replies.
func exchange(ctx context.Context, addrs string, clients ...*client) error {
	for _, c := range clients {
		want := c.streamed.Load() + 1
		if _, err := fmt.Fprintln(c.stdin, addrs); err != nil {
			return fmt.Errorf("%s: %w", c.name, err)
		}
		if err := c.await(ctx, "stream message", &c.streamed, want); err != nil {
			return err
		}
	}
	return nil
}

// awaitCalls waits until each client has completed several more unary calls.
func awaitCalls(ctx context.Context, clients []*client) error {
	var want []int64
	for _, c := range clients {
		want = append(want, c.calls.Load()+5)
	}
	for i, c := range clients {
		if err := c.await(ctx, "calls", &c.calls, want[i]); err != nil {
			return err
		}
	}
	return nil
}

// stop lets the client finish its current call.
func (c *client) stop() error {
	_ = c.stdin.Close() // fails only if the process has exited
	<-c.done
	if c.err != nil {
		return fmt.Errorf("%s: %w", c.name, c.err)
	}
	return nil
}

// countLost returns how many acknowledged texts are not at the position in their replies.
func (c *client) countLost(lines []string) (n int) {
	for text, i := range c.positions {
		if i >= len(lines) || lines[i] != text {
			n++
		}
	}
	return n
}
