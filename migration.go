package understudy

import (
	"context"
	"fmt"

	"github.com/understudy-rpc/understudy/internal/tables"
	"github.com/understudy-rpc/understudy/internal/turn"
)

// A Migration is a change of behaviour that all replicas of a group make at the same call, and that
// can convert the existing rows. It holds no data, and is safe for concurrent use.
//
// Declare it in replica.Tables, through [Table.Migrate] for each table to convert. Without tables
// to convert, declare the Migration itself; it is then a feature flag. The primary starts it as
// soon as all in-sync and registered replicas declare it. Migrations run one at a time, in the
// order of their declarations, and a new group starts with all of them done.
//
// A migration cannot be rolled back. Once it has started, the group refuses every release that does
// not declare it. Each group of a sharded service migrates on its own, and slots move only between
// groups that have finished the same migrations and are running none.
//
// Started and Done accept the same contexts as the methods of [Table]. They fail the call with
// FailedPrecondition if the migration is not declared. In understudytest.Context both are true.
type Migration struct {
	declaration
	name string
}

// NewMigration returns a migration. Its name is stored, so it must never change or be reused.
// NewMigration panics if the name is not valid for a table.
func NewMigration(name string) *Migration {
	if err := tables.CheckTable(name); err != nil {
		panic("understudy: NewMigration: " + err.Error())
	}
	m := &Migration{name: name}
	m.declaration = func(c *tables.Catalog) error { c.AddMigration(name); return nil }
	return m
}

// Migrate declares that m passes each row of t to f. Calls are served meanwhile. They must write
// the new form once [Migration.Started] is true, and accept the old one until [Migration.Done] is.
//
// f may use the rows and timers of any table that have the same root as key, and must Put value to
// change it. That keeps the row's TTL; a copy elsewhere needs [Table.TTLOf]. Each row that exists
// from the start until f reaches it is committed exactly once. f may also receive rows that were
// written after the start.
//
// Only the primary runs f, and it logs the writes, so f need not be deterministic. It must have no
// side effects, because it runs again if its batch of up to 256 rows does not commit. If f fails,
// panics or takes 10 s for a row, the batch is rolled back and retried until it succeeds, for
// example under a corrected release. replica.Status reports the error.
//
// If f kills the process, for example by a stack overflow, it kills each new primary in turn. It
// runs only while replica.WithMinInSync replicas are in-sync, so by default one copy survives.
//
// To convert or drop a [Topic], migrate Table values with the names of its two tables. The rows of
// the second are understudy.v1.TopicCounter.
func (t *Table[V]) Migrate(m *Migration, f func(ctx context.Context, key Path, value V) error) Declaration {
	return declaration(func(c *tables.Catalog) error {
		if m == nil || f == nil {
			return fmt.Errorf("Migrate of table %q has a nil argument", t.name)
		}
		return c.AddMigration(m.name).AddTable(t.name, func(ctx context.Context, row string) error {
			key := Path(row)
			if value, ok := t.Get(ctx, key); ok { // f may have deleted it for an earlier row
				return f(ctx, key, value)
			}
			return nil
		})
	})
}

// Finished declares m in a release that no longer has its functions or the old behaviour. Such a
// release is refused by a group that has not finished m, for example one from an old snapshot.
func (m *Migration) Finished() Declaration {
	return declaration(func(c *tables.Catalog) error { c.AddMigration(m.name).Finished = true; return nil })
}

// Started reports whether m has started. It changes between calls, never during a unary one. The
// change wakes the calls that have read it before [RetryOnChange].
func (m *Migration) Started(ctx context.Context) bool {
	started, _ := m.progress(ctx)
	return started
}

// Done reports whether m has converted all rows. It changes as Started does.
func (m *Migration) Done(ctx context.Context) bool {
	_, done := m.progress(ctx)
	return done
}

func (m *Migration) progress(ctx context.Context) (started, done bool) {
	tx := turn.TxFromContext(ctx)
	if tx == nil {
		panic(fmt.Sprintf("understudy: migration %q needs the context of a handler in a service with tables; "+
			"in a test, use understudytest.Context or Unit.Context", m.name))
	}
	return tx.Migration(m.name)
}
