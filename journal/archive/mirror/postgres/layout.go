package postgres

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"strings"

	"github.com/jackc/pgx/v5"
	"github.com/jackc/pgx/v5/pgconn"

	"github.com/understudy-rpc/understudy/journal/archive/mirror"
)

// While a change of the layout waits for a lock, later requests queue behind it. It therefore gives
// up soon, and the mirror retries the batch.
const (
	// setWriterTimeout is for the locks that block no reader. It exceeds the default
	// deadlock_timeout, after which PostgreSQL cancels an autovacuum that holds the lock.
	setWriterTimeout = `SET LOCAL lock_timeout = '3s'`
	// setReaderTimeout is for the locks that block readers. Queries that always overlap outlast a
	// short timeout at every attempt, so an administrator's lock_timeout takes precedence. Unlike
	// the current value, reset_val is not affected by setWriterTimeout.
	setReaderTimeout = `SELECT set_config(name, coalesce(nullif(reset_val, '0'), '` + defaultReaderTimeout + `'), true)
	FROM pg_settings WHERE name = 'lock_timeout'`

	defaultReaderTimeout = "250ms"
)

// The SQLSTATE codes of the errors that have a remedy.
const (
	duplicateTable   = "42P07"
	lockNotAvailable = "55P03"
)

// hasCode reports whether err is an error of the server with the given SQLSTATE code.
func hasCode(err error, code string) bool {
	serverErr, ok := errors.AsType[*pgconn.PgError](err)
	return ok && serverErr.Code == code
}

// changeLayout adapts the tables to the batch in one transaction, and prepares c for another write.
func (c *commit) changeLayout(ctx context.Context, conn *pgx.Conn) error {
	// The mirror may stop between this transaction and its rewrite, and return with the earlier
	// release. Clear the position's schema, so that this release too would name the columns again.
	from := c.batch.From
	if c.batch.ReplacesRows() {
		from.Schema = ""
	}

	var plans []*plan
	err := transact(ctx, conn, func(ctx context.Context, tx pgx.Tx) (err error) {
		if plans, err = c.lockAndPlan(ctx, tx); err != nil {
			return err
		}
		if from != (mirror.Position{}) {
			if err := c.movePosition(ctx, tx, c.batch.From, from); err != nil {
				return err
			}
		}
		return c.applyPlans(ctx, tx, plans)
	})
	switch {
	case hasCode(err, lockNotAvailable):
		return fmt.Errorf("change the layout: %w; wait for the transaction that holds the lock, or end it; "+
			"to outlast queries, set lock_timeout for the mirror's role, without which it waits only %s for them",
			err, defaultReaderTimeout)
	case hasCode(err, duplicateTable):
		return fmt.Errorf("change the layout: %w; understudy.tables does not list it, so rename or drop it", err)
	case err != nil:
		return fmt.Errorf("change the layout: %w", err)
	}

	for _, p := range plans {
		c.logPlan(p)
	}
	c.batch.From = from
	c.mayRename = false // if another shard renames the columns before the write, its names stay
	return nil
}

// lockAndPlan excludes all other mirrors until tx ends, and returns the plans that are not empty.
// Another shard's mirror may have changed the layout since the last attempt to write.
func (c *commit) lockAndPlan(ctx context.Context, tx pgx.Tx) ([]*plan, error) {
	if _, err := tx.Exec(ctx, setWriterTimeout+`; LOCK understudy.layout IN EXCLUSIVE MODE`); err != nil {
		return nil, fmt.Errorf("wait for the commits of other mirrors: %w", err)
	}

	tables, err := readCatalog(ctx, tx, c.service, c.names, false)
	if err != nil {
		return nil, err
	}
	return slices.DeleteFunc(c.planTables(tables), (*plan).isEmpty), nil
}

// applyPlans executes the plans, and records their results in the catalog.
func (c *commit) applyPlans(ctx context.Context, tx pgx.Tx, plans []*plan) error {
	// First do what blocks no reader. That includes the wait for vacuums.
	for _, p := range plans {
		for _, r := range []relation{p.before.rows, p.before.history} {
			if !r.exists() {
				continue
			}
			if _, err := tx.Exec(ctx, fmt.Sprintf(`LOCK %v IN SHARE UPDATE EXCLUSIVE MODE`, r)); err != nil {
				return r.wrap(err)
			}
		}
		if err := recordTable(ctx, tx, c.service, p.after); err != nil {
			return err
		}
	}

	if slices.ContainsFunc(plans, func(p *plan) bool { return p.isRepair }) {
		_, err := tx.Exec(ctx, `UPDATE understudy.positions SET schema = '' WHERE service = $1`, c.service)
		if err != nil {
			return err
		}
	}

	for _, p := range plans {
		if _, err := tx.Exec(ctx, setReaderTimeout+";"+strings.Join(p.statements, ";")); err != nil {
			return fmt.Errorf("table %v or its history: %w", p.after.rows, err)
		}
	}
	return nil
}

// logPlan logs the columns that a plan has added and renamed.
func (c *commit) logPlan(p *plan) {
	var added, renamed []string
	for id, name := range p.after.columns {
		switch old := p.before.columns[id]; {
		case old == "":
			added = append(added, name)
		case old != name:
			renamed = append(renamed, old+" to "+name)
		}
	}
	slices.Sort(added)
	slices.Sort(renamed)

	c.log.Info("changed the layout of a table", "table", p.after.name,
		"added", strings.Join(added, ", "), "renamed", strings.Join(renamed, ", "))
}
