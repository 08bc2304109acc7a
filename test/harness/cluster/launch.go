//go:build unix

package cluster

import (
	"os"
	"path/filepath"
	"time"

	"github.com/understudy-rpc/understudy/internal/testutil/process"
	"github.com/understudy-rpc/understudy/test/harness/ledger"
)

// startTimeout bounds the wait for a process's first event, after which it is restarted. Overloaded
// machines have been seen to leave a new process unscheduled for a minute.
const startTimeout = 15 * time.Second

// launch starts a process and waits for its initial empty event.
func (c *Cluster) launch(name string, args []string, onEvent func(ledger.Event)) *ledger.Process {
	c.t.Helper()
	for {
		log, err := os.OpenFile(c.logPath(name), os.O_CREATE|os.O_APPEND|os.O_WRONLY, 0o644)
		if err != nil {
			c.t.Fatal(err)
		}
		p, err := process.StartChild[ledger.Command](
			process.Spec{Name: name, Program: c.binary, Args: args, Stderr: log}, onEvent)
		if err != nil {
			c.t.Fatal(err)
		}
		if err = p.AwaitStart(c.ctx, startTimeout); err == nil {
			return p
		}
		c.t.Logf("%v\n%s", err, c.log(name))
		if p.Exited() {
			return p
		}
		p.KillAndWait()
		if c.ctx.Err() != nil {
			c.failTimeout(name + " starts")
		}
	}
}

// UseBinary makes the replicas and clients that start from now on run another build of
// test/harness/cmd/ledger. It returns the path of the previous one.
func (c *Cluster) UseBinary(path string) (previous string) {
	previous = c.binary
	c.binary = path
	return previous
}

// logPath returns the log file shared by all processes with this name.
func (c *Cluster) logPath(name string) string { return filepath.Join(c.logs, name+".log") }
