//go:build postgres

// These tests need a server, so only make suite NAME=mirror builds them.

package postgres

import (
	"bytes"
	"context"
	"fmt"
	"io"
	"log/slog"
	"math"
	"math/rand/v2"
	"os"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/jackc/pgx/v5"
	"google.golang.org/protobuf/encoding/protowire"
	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/reflect/protoreflect"
	"google.golang.org/protobuf/types/known/timestamppb"
	"google.golang.org/protobuf/types/known/wrapperspb"

	"github.com/understudy-rpc/understudy"
	"github.com/understudy-rpc/understudy/journal/archive/mirror"
	"github.com/understudy-rpc/understudy/journal/archive/mirror/mirrortest"
)

// database is a sink for a new service, and a connection that reads it.
type database struct {
	t       testing.TB
	sink    mirror.Sink
	conn    *pgx.Conn
	service string
	at      mirror.Position
	tables  map[string]protoreflect.MessageType
}

func newDatabase(t testing.TB) *database {
	if os.Getenv("PGHOST") == "" {
		t.Fatal("set PGHOST, PGPORT, PGUSER and PGDATABASE to a scratch database")
	}
	conn, err := pgx.Connect(t.Context(), "")
	check(t, err)
	t.Cleanup(func() { check(t, conn.Close(context.Background())) })

	d := &database{t: t, conn: conn, service: fmt.Sprintf("test%x", rand.Uint64()),
		tables: map[string]protoreflect.MessageType{"rows": newRowType(t, allFields...)}}
	d.restart()
	return d
}

func (d *database) restart() {
	sink, err := Open("", d.service, "")
	check(d.t, err)
	d.t.Cleanup(func() { check(d.t, sink.(io.Closer).Close()) })
	d.sink = sink
}

// commit commits the changes as the next entry. The first batch is an empty reset.
func (d *database) commit(changes ...mirror.Change) {
	d.t.Helper()
	if d.at.Entry == 0 {
		d.commitBatch(mirror.Batch{Reset: "empty", To: mirror.Position{Timeline: "t", Entry: 1}})
	}

	to := mirror.Position{Timeline: "t", Entry: d.at.Entry + 1, UnixMicro: d.at.UnixMicro + 1}
	for i := range changes {
		changes[i].Entry = to.Entry
		changes[i].Time = time.UnixMicro(to.UnixMicro)
	}
	d.commitBatch(mirror.Batch{From: d.at, To: to}, changes...)
}

func (d *database) commitBatch(b mirror.Batch, changes ...mirror.Change) {
	d.t.Helper()
	b.Changes = slices.Values(changes)
	b.Tables = d.tables
	check(d.t, d.sink.Commit(context.Background(), b))
	d.at = b.To
}

// query returns the text of a query's rows. It replaces SERVICE with the name of the service.
func (d *database) query(sql string) string {
	d.t.Helper()
	results, err := d.conn.PgConn().Exec(context.Background(),
		"SET timezone = 'UTC';"+strings.ReplaceAll(sql, "SERVICE", d.service)).ReadAll()
	check(d.t, err)

	var lines [][]byte
	for _, row := range results[len(results)-1].Rows {
		lines = append(lines, bytes.Join(row, []byte("|")))
	}
	return string(bytes.Join(lines, []byte("\n")))
}

func (d *database) expect(sql, want string) {
	d.t.Helper()
	if got := d.query(sql); got != want {
		d.t.Errorf("%s\n got %.500s\nwant %.500s", sql, got, want)
	}
}

func TestContract(t *testing.T) {
	mirrortest.Run(t, func(t *testing.T) (mirror.Sink, func() map[string]string) {
		d := newDatabase(t)
		return d.sink, func() map[string]string {
			rows := map[string]string{}
			lines := d.query(`SELECT key, value #>> '{}' FROM understudy.rows WHERE service = 'SERVICE'`)
			for line := range strings.Lines(lines) {
				key, value, _ := strings.Cut(strings.TrimSuffix(line, "\n"), "|")
				rows[key] = value
			}
			return rows
		}
	})
}

func TestViewsHaveTypedColumns(t *testing.T) {
	d := newDatabase(t)
	d.tables["last-id"] = new(wrapperspb.UInt64Value).ProtoReflect().Type()
	row := parseRow(t, d.tables["rows"], `cents: -5 key: "k" time {seconds: 60} ttl {seconds: 90 nanos: 500000000}
		data: "\x00\xff" ratio: inf on: true kind: TYPE_BOOL tags: ["a"] limit {value: 3}`)
	id, _ := proto.Marshal(wrapperspb.UInt64(math.MaxUint64))
	key := understudy.Key("BTC/USD", "ada")
	d.commit(mirror.Change{Table: "rows", Key: key, After: row},
		mirror.Change{Table: "rows", Key: "zero", After: []byte{}},
		mirror.Change{Table: "last-id", Key: "ACME", After: id})
	d.commit(mirror.Change{Table: "rows", Key: key, Before: row, Method: "/bank.Bank/Close", Principal: "ops"})

	d.expect(`SELECT _names[1], _names[2], cents + 1, key, time, ttl, data, ratio, "on", kind, tags->>0, "limit" + 1
		FROM SERVICE_history.rows WHERE cents < 0`,
		`BTC/USD|ada|-4|k|1970-01-01 00:01:00+00|00:01:30.5|\x00ff|Infinity|t|TYPE_BOOL|a|4`)
	d.expect(`SELECT _entry, _method, _principal, _old_cents, cents FROM SERVICE_history.rows WHERE _deleted`,
		`3|/bank.Bank/Close|ops|-5|`)
	d.expect(`SELECT _key, time IS NULL FROM SERVICE.rows WHERE cents = 0`, `zero|t`)
	d.expect(`SELECT _key, value - 1 FROM SERVICE."last-id"`, `ACME|18446744073709551614`)
}

func TestViewsFollowReleasesAndNeverStopTheSink(t *testing.T) {
	var log strings.Builder
	defer slog.SetDefault(slog.Default())
	slog.SetDefault(slog.New(slog.NewTextHandler(&log, nil)))

	d := newDatabase(t)
	release := func(text string, fields ...string) {
		d.tables["rows"] = newRowType(t, fields...)
		d.restart()
		d.commit(mirror.Change{Table: "rows", Key: "a", After: parseRow(t, d.tables["rows"], text)})
	}
	release(`cents: "many"`, "cents string")
	release(`cents: 1`, "cents int64")
	d.query(`CREATE VIEW SERVICE.report AS SELECT sum(cents) FROM SERVICE.rows`)
	release(`cents: 2 owner: "ada"`, "cents int64", "owner string")
	d.expect(`SELECT cents, owner FROM SERVICE_history.rows ORDER BY _id`, "|\n1|\n2|ada")
	if log.Len() > 0 {
		t.Fatalf("an update has failed: %s", &log)
	}

	// The report depends on a column that this release removes.
	d.tables[strings.Repeat("x", 64)] = d.tables["rows"]
	release(`owner: "bob"`, "owner string")
	d.expect(`SELECT owner FROM SERVICE.rows`, "bob")
	if got := strings.Count(log.String(), "cannot update a view"); got != 3 {
		t.Errorf("got %d reports, want one for the dependent view and two for the long name: %s", got, &log)
	}
}

// A view that is dropped loses its grants, so a report that briefly locks it must not cause that.
func TestLockedViewKeepsItsGrants(t *testing.T) {
	d := newDatabase(t)
	d.commit()
	d.query(`GRANT SELECT ON SERVICE.rows TO PUBLIC`)
	d.restart()

	d.query(`BEGIN; SELECT FROM SERVICE.rows`)
	done := make(chan error, 1)
	go func() {
		done <- d.sink.Commit(t.Context(), mirror.Batch{From: d.at, To: d.at, Tables: d.tables,
			Changes: slices.Values([]mirror.Change{})})
	}()

	// The report ends once the sink has finished, or waits to drop the view.
	const isDropping = `SELECT pg_stat_clear_snapshot(); SELECT count(*) FROM pg_stat_activity
		WHERE wait_event_type = 'Lock' AND query LIKE '%DROP VIEW%SERVICE%'`
	poll := time.Tick(10 * time.Millisecond)
	for len(done) == 0 && d.query(isDropping) == "0" {
		<-poll
	}
	d.query(`COMMIT`)
	check(t, <-done)
	d.expect(`SELECT has_table_privilege('public', 'SERVICE.rows', 'SELECT')`, "t")
}

func TestViewIsRetriedInAnIdleGroup(t *testing.T) {
	d := newDatabase(t)
	d.query(`CREATE SCHEMA SERVICE; CREATE TABLE SERVICE.rows ()`)
	d.commit(mirror.Change{Table: "rows", Key: "a", After: []byte{}})
	d.query(`DROP TABLE SERVICE.rows`)

	d.sink.(*sink).views.retryAt = time.Now()
	_, err := d.sink.Position(t.Context())
	check(t, err)
	d.expect(`SELECT _key FROM SERVICE.rows`, "a")
}

// Hiding the function that version 16 has added imitates an older server.
func TestOldServerIsNamedAsTheCause(t *testing.T) {
	var log strings.Builder
	defer slog.SetDefault(slog.Default())
	slog.SetDefault(slog.New(slog.NewTextHandler(&log, nil)))

	d := newDatabase(t)
	const rename = `ALTER FUNCTION pg_catalog.%s(text, text) RENAME TO %s`
	d.query(fmt.Sprintf(rename, "pg_input_is_valid", "hidden"))
	defer d.query(fmt.Sprintf(rename, "hidden", "pg_input_is_valid"))

	d.commit(mirror.Change{Table: "rows", Key: "a", After: []byte{}})
	d.sink.(*sink).views.retryAt = time.Now()
	d.commit()
	d.expect(`SELECT key FROM understudy.rows WHERE service = 'SERVICE'`, "a")
	if got := strings.Count(log.String(), "the views need PostgreSQL 16"); got != 2 {
		t.Errorf("got %d reports that name the version, want one for each of two views: %s", got, &log)
	}
}

func TestForcedResetRepeatsNoHistory(t *testing.T) {
	d := newDatabase(t)
	d.commit(mirror.Change{Table: "rows", Key: "a", After: []byte{}})
	base := d.at
	d.commit(mirror.Change{Table: "rows", Key: "b", After: []byte{}})

	d.query(`DELETE FROM understudy.positions WHERE service = 'SERVICE'`)
	d.commitBatch(mirror.Batch{Reset: "empty", To: base}, mirror.Change{Table: "rows", Key: "a", After: []byte{}})
	d.commit(mirror.Change{Table: "rows", Key: "b", After: []byte{}})
	d.expect(`SELECT _key FROM SERVICE_history.rows ORDER BY _id`, "a\nb")
}

// FuzzRowsAndKeys checks that any key and any bytes can be committed and queried, that they can be
// recovered exactly, and that no other field hides the field cents.
func FuzzRowsAndKeys(f *testing.F) {
	d := newDatabase(f)
	rowType := d.tables["rows"]
	for _, row := range unusualRows(f, rowType) {
		f.Add("ada/USD", row)
	}
	for _, key := range []string{"\x00", "\xff/.~", `\x41`, `{"a",NULL}`, "a//1", strings.Repeat("\xf0", 1024)} {
		f.Add(key, []byte{})
	}
	latest, _ := proto.Marshal(&timestamppb.Timestamp{Seconds: 253402300799, Nanos: 999999999})
	f.Add("time", appendField(nil, rowType, "time", latest))

	f.Fuzz(func(t *testing.T, key string, fields []byte) {
		d.t = t
		key = key[:min(len(key), 1024)]
		row := withCents(fields)
		want, isValid := centsOf(row)

		d.commit(mirror.Change{Table: "rows", Key: understudy.Path(key), After: row, Principal: key})
		d.query(`SELECT count(r::text) FROM SERVICE.rows r`)
		if isValid {
			d.expect(`SELECT cents FROM SERVICE.rows`, fmt.Sprint(want))
		}

		var stored string
		var value, raw []byte
		check(t, d.conn.QueryRow(t.Context(), `SELECT key, value, raw FROM understudy.rows WHERE service = $1`,
			d.service).Scan(&stored, &value, &raw))
		if fromText(t, stored) != key {
			t.Errorf("the key %q is stored as %q", key, stored)
		}
		checkExact(t, rowType, row, value, raw)

		d.commit(mirror.Change{Table: "rows", Key: understudy.Path(key), Before: row})
		d.expect(`SELECT count(*) FROM SERVICE.rows`, "0")
		d.query(`DELETE FROM understudy.changes WHERE service = 'SERVICE'`)
	})
	d.t = f
}

// centsOf reads the field cents without decoding the others.
func centsOf(row []byte) (cents int64, ok bool) {
	for len(row) > 0 {
		number, kind, size := protowire.ConsumeField(row)
		if size < 0 {
			return 0, false
		}
		if number == 1 && kind == protowire.VarintType {
			_, _, tagSize := protowire.ConsumeTag(row)
			value, _ := protowire.ConsumeVarint(row[tagSize:])
			cents = int64(value)
		}
		row = row[size:]
	}
	return cents, true
}
