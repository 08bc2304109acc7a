//go:build unix

package pgproc

import (
	"context"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"strings"

	"github.com/understudy-rpc/understudy/internal/testutil/process"
)

// poolerConfig hands out a small pool in turn, so that a client often changes its server
// connection. The arguments are the server's port and the pooler's.
const poolerConfig = `[databases]
* = host=127.0.0.1 port=%s user=postgres

[pgbouncer]
listen_addr = 127.0.0.1
listen_port = %s
unix_socket_dir =
auth_type = any
pool_mode = transaction
default_pool_size = 2
min_pool_size = 2
server_round_robin = 1
server_login_retry = 1
`

// A Pooler is PgBouncer in transaction mode, in front of all databases of a [Server].
type Pooler struct {
	Port string
	proc *process.Process
}

// StartPooler starts a pooler, and waits until it accepts queries. The system must have the
// program, because conda-forge lacks it.
func (s *Server) StartPooler(ctx context.Context) (*Pooler, error) {
	program, err := exec.LookPath("pgbouncer")
	if err != nil {
		program, err = exec.LookPath("/usr/sbin/pgbouncer") // Debian's, which is only in root's PATH
	}
	if err != nil {
		return nil, fmt.Errorf("start pgbouncer: %w; install it, for example with apt-get install pgbouncer", err)
	}

	addr, err := process.FreeAddr()
	if err != nil {
		return nil, err
	}
	p := new(Pooler)
	_, p.Port, _ = strings.Cut(addr, ":")

	config := filepath.Join(s.dir, "pgbouncer.ini")
	if err := os.WriteFile(config, fmt.Appendf(nil, poolerConfig, s.port, p.Port), 0o600); err != nil {
		return nil, err
	}
	line := withoutRoot([]string{program, config})
	if p.proc, err = process.Start(process.Spec{Name: "pgbouncer", Program: line[0], Args: line[1:]}); err != nil {
		return nil, err
	}

	err = process.Poll(ctx, startTimeout, func() error {
		_, err := output(ctx, filepath.Join(s.bin, "psql"), "-X", p.URL(), "-c", "SELECT 1")
		return err
	})
	if err != nil {
		p.Close()
		return nil, fmt.Errorf("start pgbouncer: %w\n%s", err, p.proc.Log())
	}
	return p, nil
}

// URL returns the location of the server's database through the pooler.
func (p *Pooler) URL() string { return urlOf(p.Port) }

// Close ends the pooler.
func (p *Pooler) Close() { p.proc.KillAndWait() }
