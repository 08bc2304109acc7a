// Package postgres is the mirror.Sink for PostgreSQL 16 or newer.
//
// It keeps the rows of all tables in understudy.rows, and their history in understudy.changes. For
// each table it creates the views SERVICE.TABLE and SERVICE_history.TABLE, with a typed column for
// each field. Several services and shards may share a database. See docs/guides/mirror.md.
package postgres

import (
	"context"
	_ "embed"
	"errors"
	"fmt"
	"iter"
	"log/slog"
	"time"

	"github.com/jackc/pgx/v5"

	"github.com/understudy-rpc/understudy/journal/archive/mirror"
)

//go:embed schema.sql
var schema string

const (
	connectTimeout = 10 * time.Second // unless the location sets connect_timeout
	closeTimeout   = time.Second
)

// Open returns the sink for one group of a service. shard is empty if the service has no shards.
// location is a URL such as postgres://user@host/database, or a list of libpq's settings. The
// variables PGPASSWORD, PGSSLMODE and so on supply what it omits.
//
// Open sends no request, so that a mirror can start while the database is down. The first use
// connects, and creates the tables if they do not exist. The sink also implements io.Closer. It
// logs to slog.Default, and is not safe for concurrent use.
func Open(location, service, shard string) (mirror.Sink, error) {
	config, err := pgx.ParseConfig(location)
	if err != nil {
		// The error of pgx quotes the location, and cannot always find the password in it.
		return nil, errors.New("postgres: the location is invalid, or names an unreadable file; " +
			"use the form postgres://USER@HOST/DATABASE")
	}

	if config.ConnectTimeout == 0 {
		config.ConnectTimeout = connectTimeout
	}

	// Prepare no statements. A cached plan may date from the time when the tables were empty, and
	// would be slow once they are large.
	config.DefaultQueryExecMode = pgx.QueryExecModeDescribeExec
	config.RuntimeParams["client_encoding"] = "UTF8"

	return &sink{config: config, service: service, shard: shard,
		views: views{log: slog.Default(), current: map[view]bool{}, failure: map[view]string{}}}, nil
}

// sink implements mirror.Sink for one group, over a single connection.
type sink struct {
	config         *pgx.ConnConfig
	service, shard string

	conn  *pgx.Conn // nil before the first use, and after an error
	views views
}

// use calls f with the connection, and connects first if necessary. After any error it closes the
// connection, so that the next call cannot inherit a broken connection or an open transaction.
func (s *sink) use(ctx context.Context, f func(*pgx.Conn) error) (err error) {
	if s.conn == nil {
		err = s.connect(ctx)
	}
	if err == nil {
		err = f(s.conn)
	}
	if err != nil {
		_ = s.Close() // the first error is the cause
		return fmt.Errorf("postgres: %w", err)
	}
	return nil
}

// connect sets s.conn, checks the database's encoding, and creates the tables if they do not exist.
// After an error the caller must close the sink.
func (s *sink) connect(ctx context.Context) (err error) {
	if s.conn, err = pgx.ConnectConfig(ctx, s.config); err != nil {
		return err
	}

	// In another encoding, one character from a client could fail every later commit.
	if encoding := s.conn.PgConn().ParameterStatus("server_encoding"); encoding != "UTF8" {
		return fmt.Errorf("the database has the encoding %s; create one with UTF8", encoding)
	}

	// Run the schema only if the tables are missing. CREATE INDEX IF NOT EXISTS waits for the other
	// shards' commits even if the index exists.
	var exists bool
	err = s.conn.QueryRow(ctx, `SELECT to_regclass('understudy.positions') IS NOT NULL`).Scan(&exists)
	if err != nil || exists {
		return err
	}
	_, err = s.conn.Exec(ctx, schema)
	return err
}

// Close implements io.Closer.
func (s *sink) Close() error {
	if s.conn == nil {
		return nil
	}

	ctx, cancel := context.WithTimeout(context.Background(), closeTimeout)
	defer cancel()
	err := s.conn.Close(ctx)
	s.conn = nil
	return err
}

// Position implements mirror.Sink.
func (s *sink) Position(ctx context.Context) (p mirror.Position, _ error) {
	err := s.use(ctx, func(conn *pgx.Conn) error {
		// An idle group causes no commits, so the polls retry the views that have failed.
		s.views.update(ctx, conn, s.service)

		var at time.Time
		err := conn.QueryRow(ctx, `SELECT timeline, entry, time FROM understudy.positions
			WHERE service = $1 AND shard = $2`, s.service, s.shard).Scan(&p.Timeline, &p.Entry, &at)
		if errors.Is(err, pgx.ErrNoRows) {
			return nil // an empty sink has the zero position
		}
		p.UnixMicro = at.UnixMicro()
		return err
	})
	return p, err
}

// Commit implements mirror.Sink.
func (s *sink) Commit(ctx context.Context, b mirror.Batch) error {
	return s.use(ctx, func(conn *pgx.Conn) error {
		s.views.tables = b.Tables
		s.views.update(ctx, conn, s.service)

		// Without the timeout, a mirror whose machine fails during the transaction would keep the
		// position locked, and block its successor.
		begin := pgx.TxOptions{BeginQuery: `BEGIN ISOLATION LEVEL READ COMMITTED;
			SET LOCAL idle_in_transaction_session_timeout = '1min'`}
		return pgx.BeginTxFunc(ctx, conn, begin, func(tx pgx.Tx) error {
			if err := s.movePosition(ctx, tx, b.From, b.To); err != nil {
				return err
			}
			if b.Reset != "" {
				return s.replaceRows(ctx, tx, b)
			}
			return s.applyChanges(ctx, tx, b)
		})
	})
}

// movePosition changes the group's position to the position to, and fails unless the stored
// position is from. The row's lock also excludes the group's other writers until tx ends.
func (s *sink) movePosition(ctx context.Context, tx pgx.Tx, from, to mirror.Position) error {
	// An empty sink has no row, so the first batch inserts the row, and later batches update it.
	query := `INSERT INTO understudy.positions (service, shard, timeline, entry, time)
		VALUES ($1, $2, $3, $4, $5) ON CONFLICT DO NOTHING`
	args := []any{s.service, s.shard, to.Timeline, to.Entry, time.UnixMicro(to.UnixMicro)}
	if from != (mirror.Position{}) {
		query = `UPDATE understudy.positions SET timeline = $3, entry = $4, time = $5
			WHERE (service, shard, timeline, entry, time) = ($1, $2, $6, $7, $8)`
		args = append(args, from.Timeline, from.Entry, time.UnixMicro(from.UnixMicro))
	}

	result, err := tx.Exec(ctx, query, args...)
	if err != nil {
		return err
	}

	// Neither statement affects a row if the position has moved. Applying the batch then could
	// repeat or skip changes.
	if result.RowsAffected() != 1 {
		return fmt.Errorf("the position is no longer entry %d", from.Entry)
	}
	return nil
}

// recordReset deletes a group's rows, and adds the reset to understudy.resets. It also deletes the
// changes after the new position, which the mirror will deliver again.
//
// $1 and $2 are the service and the shard, $3 to $5 the new position, $6 and $7 the old timeline
// and entry, and $8 the reason.
const recordReset = `
WITH old_rows AS (
	DELETE FROM understudy.rows WHERE service = $1 AND shard = $2
), repeated AS (
	DELETE FROM understudy.changes WHERE (service, shard, timeline) = ($1, $2, $3) AND entry > $4 AND time >= $5
)
INSERT INTO understudy.resets (service, shard, timeline, entry, time, old_timeline, old_entry, reason)
VALUES ($1, $2, $3, $4, $5, nullif($6, ''), CASE WHEN $6 <> '' THEN $7::bigint END, $8)`

// rowColumns are the columns of understudy.rows, in the order in which replaceRows supplies them.
var rowColumns = []string{"service", "shard", "tbl", "key", "names", "value", "raw"}

// replaceRows applies a reset: it replaces the group's rows with those of b. The new rows do not
// appear in the history of changes.
func (s *sink) replaceRows(ctx context.Context, tx pgx.Tx, b mirror.Batch) error {
	_, err := tx.Exec(ctx, recordReset, s.service, s.shard, b.To.Timeline, b.To.Entry, time.UnixMicro(b.To.UnixMicro),
		b.From.Timeline, b.From.Entry, toText(b.Reset))
	if err != nil {
		return err
	}

	_, err = copyChanges(ctx, tx, "rows", rowColumns, b.Changes, func(c mirror.Change) []any {
		value, raw := toJSON(b.Tables[c.Table], c.After)
		return []any{s.service, s.shard, c.Table, toText(string(c.Key)), toNames(c.Key), value, raw}
	})
	return err
}

// changeColumns are the columns of understudy.changes, in the order in which applyChanges supplies
// them.
var changeColumns = append([]string{
	"timeline", "entry", "call", "time", "method", "principal", "deleted", "old_value", "old_raw",
}, rowColumns...)

// updateRows applies to understudy.rows the last change of each row, among the changes of service
// $1 and shard $2 whose ID is in ($3, $4].
const updateRows = `
WITH latest AS (
	SELECT DISTINCT ON (tbl, key) * FROM understudy.changes
	WHERE id > $3 AND id <= $4 AND service = $1 AND shard = $2 ORDER BY tbl, key, id DESC
), deletions AS (
	DELETE FROM understudy.rows r USING latest l
	WHERE l.deleted AND (r.service, r.tbl, r.key, r.shard) = ($1, l.tbl, l.key, $2)
)
INSERT INTO understudy.rows (service, shard, tbl, key, names, value, raw)
SELECT service, shard, tbl, key, names, value, raw FROM latest WHERE NOT deleted
ON CONFLICT (service, tbl, key, shard) DO UPDATE SET value = excluded.value, raw = excluded.raw`

// applyChanges appends the changes of b to the history. The database then derives the rows from
// the history, so that the sink sends each value only once.
func (s *sink) applyChanges(ctx context.Context, tx pgx.Tx, b mirror.Batch) error {
	// The changes will get IDs in (beforeID, lastID]. Other groups can get IDs in that range too,
	// so updateRows also selects by service and shard.
	var beforeID, lastID int64
	if err := tx.QueryRow(ctx, `SELECT nextval('understudy.changes_id_seq')`).Scan(&beforeID); err != nil {
		return err
	}

	recent := jsonCache{}
	n, err := copyChanges(ctx, tx, "changes", changeColumns, b.Changes, func(c mirror.Change) []any {
		old, current := recent.convert(b.Tables[c.Table], c)
		return []any{
			b.To.Timeline, c.Entry, c.Call, c.Time, toText(c.Method), toText(c.Principal), c.After == nil,
			old.value, old.raw,
			s.service, s.shard, c.Table, toText(string(c.Key)), toNames(c.Key), current.value, current.raw,
		}
	})
	if err != nil || n == 0 {
		return err
	}

	if err := tx.QueryRow(ctx, `SELECT currval('understudy.changes_id_seq')`).Scan(&lastID); err != nil {
		return err
	}
	_, err = tx.Exec(ctx, updateRows, s.service, s.shard, beforeID, lastID)
	return err
}

// copyChanges streams changes into a table with COPY, and returns their number. toValues returns a
// change's value for each of the columns.
func copyChanges(
	ctx context.Context, tx pgx.Tx, table string, columns []string,
	changes iter.Seq[mirror.Change], toValues func(mirror.Change) []any,
) (int64, error) {
	next, stop := iter.Pull(changes)
	defer stop()

	return tx.CopyFrom(ctx, pgx.Identifier{"understudy", table}, columns, pgx.CopyFromFunc(func() ([]any, error) {
		c, ok := next()
		if !ok {
			return nil, nil // pgx ends the copy at a nil row
		}
		return toValues(c), nil
	}))
}
