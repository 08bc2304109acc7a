package postgres

import (
	"context"
	"errors"
	"fmt"
	"iter"
	"maps"
	"slices"
	"time"

	"github.com/jackc/pgx/v5"

	"github.com/understudy-rpc/understudy"
	"github.com/understudy-rpc/understudy/journal/archive/mirror"
)

var errLayoutDiffers = errors.New("the tables lack the layout that this release needs")

// commit is one call of Commit.
type commit struct {
	*sink
	batch mirror.Batch
	names []string // of the tables that the batch needs, sorted
	// mayRename is true if the batch changes the shard's schema. The release that any shard has
	// adopted last thus names the columns, and a restart renames nothing.
	mayRename bool
}

func newCommit(s *sink, b mirror.Batch) *commit {
	needed := map[string]bool{}
	for c := range b.Changes {
		needed[c.Table] = true
	}
	if b.ReplacesRows() { // a table must exist even if it is empty
		for name := range b.Tables {
			needed[name] = true
		}
	}

	return &commit{sink: s, batch: b, names: slices.Sorted(maps.Keys(needed)), mayRename: b.From.Schema != b.To.Schema}
}

// planTables returns a plan for each table that the batch needs.
func (c *commit) planTables(tables map[string]table) (plans []*plan) {
	for _, name := range c.names {
		plans = append(plans, newPlan(tables[name], c.batch.Tables[name], c.mayRename))
	}
	return plans
}

// write stores the batch and its position. It returns errLayoutDiffers if the layout must change
// first.
func (c *commit) write(ctx context.Context, tx pgx.Tx) error {
	// Without the lock, another shard's mirror could give a column's name to another field between
	// the reading of the catalog and the writing of the rows.
	if _, err := tx.Exec(ctx, `LOCK understudy.layout IN ROW SHARE MODE`); err != nil {
		return err
	}
	if err := c.movePosition(ctx, tx, c.batch.From, c.batch.To); err != nil {
		return err
	}

	tables, err := readCatalog(ctx, tx, c.service, c.names, c.batch.ReplacesRows())
	if err != nil {
		return err
	}
	writers := map[string]*tableWriter{}
	for _, p := range c.planTables(tables) {
		if !p.isEmpty() {
			return errLayoutDiffers
		}
		if len(p.omitted) > 0 && c.batch.ReplacesRows() {
			c.log.Warn("a table has no room for more columns", "table", p.after.name, "fields", p.omitted)
		}
		writers[p.after.name] = &tableWriter{tx: tx, shard: c.shard, table: p.after, format: p.format}
	}

	if c.batch.ReplacesRows() {
		err = c.replaceRows(ctx, tx, tables, writers)
	} else {
		err = c.applyChanges(ctx, tx, writers)
	}
	if err != nil {
		return err
	}

	// Check this last, when the locks of the deletions keep anyone from adding a foreign key.
	return checkForeignKeys(ctx, tx, tables)
}

// selectCascadingKey finds a foreign key to one of the tables $1 whose ON DELETE is CASCADE,
// SET NULL or SET DEFAULT. Unlike pg_constraint, pg_trigger has an index on the referenced table.
const selectCascadingKey = `
SELECT c.conname::text, c.conrelid::regclass::text, c.confrelid::regclass::text
FROM pg_trigger t JOIN pg_constraint c ON c.oid = t.tgconstraint
WHERE t.tgrelid = ANY ($1::regclass[]) AND c.confrelid = t.tgrelid AND c.confdeltype IN ('c', 'n', 'd')`

// checkForeignKeys returns an error if a deletion from one of the tables changes other rows. The
// sink updates a row by deleting and inserting it, so each update would silently delete or detach
// the rows that refer to it, even mirrored ones.
func checkForeignKeys(ctx context.Context, tx pgx.Tx, tables map[string]table) error {
	var names []string
	for _, t := range tables {
		if t.rows.exists() {
			names = append(names, t.rows.String())
		}
	}

	var key, from, to string
	err := tx.QueryRow(ctx, selectCascadingKey, names).Scan(&key, &from, &to)
	if errors.Is(err, pgx.ErrNoRows) {
		return nil
	}
	if err != nil {
		return fmt.Errorf("read the foreign keys: %w", err)
	}
	return fmt.Errorf("table %s: each update would run the ON DELETE action of the foreign key %s of %s; "+
		"drop that constraint", to, key, from)
}

// replaceRows stores a reset or a rewrite. tables must have all tables of the service.
func (c *commit) replaceRows(
	ctx context.Context, tx pgx.Tx, tables map[string]table, writers map[string]*tableWriter,
) error {
	for _, name := range slices.Sorted(maps.Keys(tables)) {
		if err := c.clearTable(ctx, tx, tables[name]); err != nil {
			return err
		}
	}
	if err := c.insertAllRows(ctx, writers); err != nil {
		return err
	}
	return c.recordReset(ctx, tx)
}

// isDiscarded is mirror.Batch.Discards in SQL, for shard $1 and the position $2 to $4. The second
// part of a timeline's name is its group ID.
const isDiscarded = `_shard = $1 AND split_part(_timeline, '-', 2) = split_part($2, '-', 2)
AND _entry > $3 AND _time >= $4`

// clearTable deletes the shard's rows from t, and the changes that the batch discards from its
// history. An administrator may have dropped a table that the release does not need.
func (c *commit) clearTable(ctx context.Context, tx pgx.Tx, t table) error {
	if t.rows.exists() {
		if err := deleteIfAny(ctx, tx, t.rows, `_shard = $1`, c.shard); err != nil {
			return err
		}
	}

	if !t.history.exists() || c.batch.NoHistory[t.name] {
		return nil
	}
	to := c.batch.To
	return deleteIfAny(ctx, tx, t.history, isDiscarded, c.shard, to.Timeline, to.Entry, time.UnixMicro(to.UnixMicro))
}

// deleteIfAny deletes the rows of r that match a condition, and sends no DELETE if there are none.
// A publication, a revoked privilege or a trigger can refuse even a DELETE that matches no row,
// which would stop the mirror at a release.
func deleteIfAny(ctx context.Context, tx pgx.Tx, r relation, condition string, args ...any) error {
	matches := fmt.Sprintf(`FROM %v WHERE %s`, r, condition)

	// Count the rows instead of asking for the first. The planner would expect to find that one
	// early, and so read a whole history instead of its index.
	var count int64
	if err := tx.QueryRow(ctx, `SELECT count(*) `+matches, args...).Scan(&count); err != nil || count == 0 {
		return r.wrap(err)
	}

	_, err := tx.Exec(ctx, `DELETE `+matches, args...)
	return r.wrap(err)
}

// insertAllRows streams the rows of a reset or a rewrite, with one COPY for each run of rows of the
// same table. A mirror delivers each table in one run.
func (c *commit) insertAllRows(ctx context.Context, writers map[string]*tableWriter) error {
	next, stop := iter.Pull(c.batch.Changes)
	defer stop()

	head, hasMore := next()
	for hasMore {
		name := head.Table
		err := writers[name].insertRows(ctx, func() (mirror.Change, bool) {
			if !hasMore || head.Table != name {
				return mirror.Change{}, false
			}
			row := head
			head, hasMore = next()
			return row, true
		})
		if err != nil {
			return err
		}
	}
	return nil
}

// recordReset adds the batch to understudy.resets if it is a reset.
func (c *commit) recordReset(ctx context.Context, tx pgx.Tx) error {
	b := c.batch
	if b.Reset == "" {
		return nil
	}

	_, err := tx.Exec(ctx, `
		INSERT INTO understudy.resets (service, shard, timeline, entry, time, old_timeline, old_entry, reason)
		VALUES ($1, $2, $3, $4, $5, nullif($6, ''), CASE WHEN $6 <> '' THEN $7::bigint END, $8)`,
		c.service, c.shard, b.To.Timeline, b.To.Entry, time.UnixMicro(b.To.UnixMicro),
		b.From.Timeline, b.From.Entry, toText(b.Reset))
	return err
}

// numberedChange is a change with its _id.
type numberedChange struct {
	*mirror.Change
	id int64
}

// applyChanges appends the changes of an ordinary batch to the histories, and updates the rows.
func (c *commit) applyChanges(ctx context.Context, tx pgx.Tx, writers map[string]*tableWriter) error {
	changes := slices.Collect(c.batch.Changes)
	if len(changes) == 0 {
		return nil
	}

	// The tables are written one after another. Number the changes first, so that _id keeps the
	// order of their execution across tables.
	var ids []int64
	const reserveIDs = `SELECT ARRAY(SELECT nextval('understudy.change_ids') FROM generate_series(1, $1::integer))`
	if err := tx.QueryRow(ctx, reserveIDs, len(changes)).Scan(&ids); err != nil {
		return err
	}
	byTable := map[string][]numberedChange{}
	for i, change := range changes {
		byTable[change.Table] = append(byTable[change.Table], numberedChange{&changes[i], ids[i]})
	}

	// Until a new table has statistics, the planner would read all of it to find the changed keys.
	if _, err := tx.Exec(ctx, `SET LOCAL enable_seqscan = off`); err != nil {
		return err
	}

	for _, name := range c.names {
		if err := writers[name].updateRows(ctx, byTable[name]); err != nil {
			return err
		}
		if c.batch.NoHistory[name] {
			continue
		}
		if err := writers[name].appendHistory(ctx, c.batch.To.Timeline, byTable[name]); err != nil {
			return err
		}
	}
	return nil
}

// tableWriter writes one shard's part of a table in a transaction.
type tableWriter struct {
	tx     pgx.Tx
	shard  string
	table  table
	format rowFormat
}

// appendKey appends the values of keyColumns to dst.
func (w *tableWriter) appendKey(dst []any, key understudy.Path) []any {
	return append(dst, toText(string(key)), toNames(key), w.shard)
}

// updateRows applies the last change of each key. It deletes all changed rows before it inserts
// any, so an administrator's unique index never sees a mixture of two states.
func (w *tableWriter) updateRows(ctx context.Context, changes []numberedChange) error {
	var keys []string
	var rows []mirror.Change
	seen := map[understudy.Path]bool{}
	for _, c := range slices.Backward(changes) {
		if seen[c.Key] {
			continue
		}
		seen[c.Key] = true

		keys = append(keys, toText(string(c.Key)))
		if c.After != nil {
			rows = append(rows, *c.Change)
		}
	}
	slices.Reverse(rows) // ascending keys, such as those of a topic, fill an index best

	query := fmt.Sprintf(`DELETE FROM %v WHERE _key = ANY ($1) AND _shard = $2`, w.table.rows)
	if _, err := w.tx.Exec(ctx, query, keys, w.shard); err != nil {
		return w.table.rows.wrap(err)
	}

	next, stop := iter.Pull(slices.Values(rows))
	defer stop()
	return w.insertRows(ctx, next)
}

// insertRows inserts the After of each change that next returns, until its second result is false.
func (w *tableWriter) insertRows(ctx context.Context, next func() (mirror.Change, bool)) error {
	var values []any // pgx encodes each row before it requests the next
	source := pgx.CopyFromFunc(func() ([]any, error) {
		c, ok := next()
		if !ok {
			return nil, nil // pgx ends the copy at a nil row
		}
		values = w.appendKey(values[:0], c.Key)
		values = w.format.appendValues(values, c.After, pageSpace)
		return values, nil
	})

	_, err := w.tx.CopyFrom(ctx, w.table.rows.id, slices.Concat(keyColumns, w.format.columns), source)
	return w.table.rows.wrap(err)
}

// appendHistory inserts a row into the history for each change.
func (w *tableWriter) appendHistory(ctx context.Context, timeline string, changes []numberedChange) error {
	columns := slices.Concat(keyColumns, changeColumns, w.format.columns)
	for _, name := range w.format.columns {
		columns = append(columns, oldName(name))
	}

	var values []any // pgx encodes each row before it requests the next
	source := pgx.CopyFromSlice(len(changes), func(i int) ([]any, error) {
		c := changes[i]
		values = w.appendKey(values[:0], c.Key)
		values = append(values, c.id, timeline, int64(c.Entry), int64(c.Call), c.Time,
			toText(c.Method), toText(c.Principal), c.After == nil)
		values = w.format.appendValues(values, c.After, pageSpace/2)
		values = w.format.appendValues(values, c.Before, pageSpace/2)
		return values, nil
	})

	_, err := w.tx.CopyFrom(ctx, w.table.history.id, columns, source)
	return w.table.history.wrap(err)
}
