//go:build unix

package cluster

import (
	"os"
	"path/filepath"
	"time"

	"github.com/understudy-rpc/understudy/internal/testutil/process"
	"github.com/understudy-rpc/understudy/test/harness/ledger"
)

// beginLimit is how long a process may take to its first word. Busy machines were seen that let a
// new process wait for a minute without a single tick of a processor: then another one is started.
const startTimeout = 15 * time.Second

// launch starts a process, and waits for its first word, which comes before it does anything.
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
			c.failTimeout(name + " begins")
		}
	}
}

// logPath is where processes of this name log to.
func (c *Cluster) logPath(name string) string { return filepath.Join(c.logs, name+".log") }
