//go:build unix

package upgrade

import (
	"fmt"
	"maps"
	"slices"
	"strings"

	"github.com/understudy-rpc/understudy/internal/testutil/process"
	"github.com/understudy-rpc/understudy/test/compat/upgrade/node"
	"github.com/understudy-rpc/understudy/test/harness/pgproc"
)

// A mirror follows the archive of a group into a PostgreSQL of its own.
type mirror struct {
	g        *group
	database *pgproc.Server
	proc     *process.Process // nil before the first start
}

func newMirror(g *group) *mirror {
	database, err := pgproc.Start(g.t.Context(), g.t.TempDir())
	g.must(err)
	m := &mirror{g: g, database: database}
	g.t.Cleanup(func() {
		m.kill()
		database.Close()
	})
	return m
}

func (m *mirror) kill() {
	if m.proc != nil {
		m.proc.KillAndWait()
	}
}

// restart replaces the mirror's process with one of the given build.
func (m *mirror) restart(b build, args ...string) {
	m.kill()
	m.proc = m.g.launch(b, "mirror", append(args, "-mirror", m.database.URL())...)
}

// awaitEqual waits until the database has the rows of the group.
func (m *mirror) awaitEqual() {
	m.g.t.Helper()
	query := fmt.Sprintf(`SELECT _key || '=' || value FROM %s.counts`, node.Group)
	for _, table := range []string{node.Bookings, node.EndedPayouts, node.EndedBriefs} {
		query += fmt.Sprintf(` UNION ALL SELECT '%s ' || _key FROM %s.%[1]q`, table, node.Group)
	}

	m.g.await(func() error {
		if m.proc.Exited() {
			m.g.t.Fatal("the mirror has exited")
		}
		lines, err := m.database.Query(m.g.t.Context(), query)
		if err != nil {
			return err
		}

		s := m.g.state()
		want := slices.Collect(maps.Keys(s.Expiry))
		for key, n := range s.Counts {
			want = append(want, fmt.Sprint(key, "=", n))
		}
		got := strings.Split(lines, "\n")
		slices.Sort(got)
		slices.Sort(want)
		if !slices.Equal(got, want) {
			return fmt.Errorf("the mirror has\n%q, but the group\n%q", got, want)
		}
		return nil
	})
}
