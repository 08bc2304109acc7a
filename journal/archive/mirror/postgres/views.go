package postgres

import (
	"context"
	"errors"
	"fmt"
	"log/slog"
	"maps"
	"slices"
	"strings"
	"time"

	"github.com/jackc/pgx/v5"
	"github.com/jackc/pgx/v5/pgconn"
	"google.golang.org/protobuf/reflect/protoreflect"
)

const (
	// viewRetryInterval is the time between attempts to update a view that has failed.
	viewRetryInterval = time.Minute
	// maxIdentifier is the length at which PostgreSQL silently truncates a name.
	maxIdentifier = 63
)

// The SQLSTATE codes of the errors that need special handling.
const (
	undefinedFunction      = "42883"
	invalidTableDefinition = "42P16"
)

func hasCode(err error, code string) bool {
	serverErr, ok := errors.AsType[*pgconn.PgError](err)
	return ok && serverErr.Code == code
}

// views updates the views of a service's tables once in each process.
type views struct {
	log     *slog.Logger
	tables  map[string]protoreflect.MessageType // of the last batch
	current map[view]bool                       // the views that have this release's columns
	failure map[view]string                     // the last error that was logged
	retryAt time.Time
}

// view is the view of a table's rows, or of their history.
type view struct {
	service, table string
	isHistory      bool
}

// update logs its errors. A report that locks a view or depends on it must not stop the mirror.
func (all *views) update(ctx context.Context, conn *pgx.Conn, service string) {
	if time.Now().Before(all.retryAt) {
		return
	}

	for _, table := range slices.Sorted(maps.Keys(all.tables)) {
		for _, v := range []view{{service, table, false}, {service, table, true}} {
			if all.current[v] {
				continue
			}
			err := v.create(ctx, conn, all.tables[table].Descriptor())
			if conn.IsClosed() { // the commit reports that, and its retry continues here
				return
			}
			if err != nil {
				all.report(v, err)
				all.retryAt = time.Now().Add(viewRetryInterval)
			}
			all.current[v] = err == nil
		}
	}
}

// report logs each error once, because some persist for as long as the mirror runs.
func (all *views) report(v view, err error) {
	if hasCode(err, undefinedFunction) {
		err = fmt.Errorf("the views need PostgreSQL 16 or newer; upgrade it, or query understudy.rows: %w", err)
	}

	if all.failure[v] != err.Error() {
		all.failure[v] = err.Error()
		all.log.Warn("cannot update a view; its table is still mirrored", "view", v.name(), "err", err)
	}
}

func (v view) schema() string {
	if v.isHistory {
		return v.service + "_history"
	}
	return v.service
}

func (v view) name() string { return pgx.Identifier{v.schema(), v.table}.Sanitize() }

func (v view) create(ctx context.Context, conn *pgx.Conn, row protoreflect.MessageDescriptor) error {
	// Two tables with the same beginning would overwrite each other's view.
	if len(v.schema()) > maxIdentifier || len(v.table) > maxIdentifier {
		return fmt.Errorf("its name is longer than %d bytes; query understudy.rows instead", maxIdentifier)
	}

	// The statements of one request form a transaction. The advisory lock orders the mirrors of
	// several shards.
	prepare := `SELECT pg_advisory_xact_lock(hashtext('understudy')); SET LOCAL lock_timeout = '1s';
		CREATE SCHEMA IF NOT EXISTS ` + pgx.Identifier{v.schema()}.Sanitize() + ";"
	create := "CREATE OR REPLACE VIEW " + v.name() + " AS " + v.query(row)

	// A replacement keeps the grants and the dependent views, but can only append columns. After
	// another error, such as a lock timeout, dropping the view would lose its grants needlessly.
	_, err := conn.Exec(ctx, prepare+create)
	if !hasCode(err, invalidTableDefinition) {
		return err
	}
	_, err = conn.Exec(ctx, prepare+"DROP VIEW IF EXISTS "+v.name()+";"+create)
	return err
}

// query returns the definition of v. The columns that are no fields begin with an underscore, so
// that a field may be called key or time.
func (v view) query(row protoreflect.MessageDescriptor) string {
	source := "understudy.rows"
	own := []string{"key", "names", "shard"}
	if v.isHistory {
		source = "understudy.changes"
		own = append(own, "id", "timeline", "entry", "call", "time", "method", "principal", "deleted")
	}

	var selected []string
	for _, name := range own {
		selected = append(selected, name+" AS _"+name)
	}
	for _, c := range columnsOf(row) {
		if v.isHistory {
			selected = append(selected, c.read("old_value")+" AS "+pgx.Identifier{"_old_" + c.name}.Sanitize())
		}
		selected = append(selected, c.read("value")+" AS "+pgx.Identifier{c.name}.Sanitize())
	}
	return fmt.Sprintf("SELECT %s FROM %s WHERE service = %s AND tbl = %s",
		strings.Join(selected, ", "), source, quote(v.service), quote(v.table))
}

// quote returns a string constant, whatever standard_conforming_strings is.
func quote(s string) string { return "E'" + strings.NewReplacer(`\`, `\\`, `'`, `''`).Replace(s) + "'" }

// column is a column of a view.
type column struct {
	name    string
	path    string // in the JSON value, as an SQL constant
	sqlType string
}

func columnsOf(row protoreflect.MessageDescriptor) (columns []column) {
	if hasOwnJSON(row) {
		return []column{{name: "value", path: "'{}'", sqlType: messageType(row)}}
	}

	for i := range row.Fields().Len() {
		field := row.Fields().Get(i)
		path := quote(`{"` + field.TextName() + `"}`)
		columns = append(columns, column{name: string(field.Name()), path: path, sqlType: fieldType(field)})
	}
	return columns
}

// read returns the expression that reads c from a JSON value. It yields NULL in place of an error,
// because the history has rows of earlier releases, and the planner may evaluate it for the rows of
// other tables.
func (c column) read(value string) string {
	text := "(" + value + " #>> " + c.path + ")"
	switch c.sqlType {
	case "jsonb":
		return value + " #> " + c.path
	case "text":
		return text
	case "bytea":
		return fmt.Sprintf("CASE WHEN %[1]s ~ '^[A-Za-z0-9+/]*={0,2}$' AND length(%[1]s) %% 4 = 0 "+
			"THEN decode(%[1]s, 'base64') END", text)
	default:
		return fmt.Sprintf("CASE WHEN pg_input_is_valid(%[1]s, '%[2]s') THEN %[1]s::%[2]s END", text, c.sqlType)
	}
}

func fieldType(field protoreflect.FieldDescriptor) string {
	if field.IsList() || field.IsMap() {
		return "jsonb"
	}

	switch field.Kind() {
	case protoreflect.BoolKind:
		return "boolean"
	case protoreflect.Int32Kind, protoreflect.Sint32Kind, protoreflect.Sfixed32Kind:
		return "integer"
	case protoreflect.Int64Kind, protoreflect.Sint64Kind, protoreflect.Sfixed64Kind,
		protoreflect.Uint32Kind, protoreflect.Fixed32Kind:
		return "bigint"
	case protoreflect.Uint64Kind, protoreflect.Fixed64Kind:
		return "numeric"
	case protoreflect.FloatKind, protoreflect.DoubleKind:
		return "float8"
	case protoreflect.BytesKind:
		return "bytea"
	case protoreflect.MessageKind, protoreflect.GroupKind:
		return messageType(field.Message())
	default:
		return "text"
	}
}

func messageType(m protoreflect.MessageDescriptor) string {
	switch {
	case m.FullName() == "google.protobuf.Timestamp":
		return "timestamptz"
	case m.FullName() == "google.protobuf.Duration":
		return "interval"
	case m.ParentFile().Path() == "google/protobuf/wrappers.proto":
		return fieldType(m.Fields().Get(0))
	default:
		return "jsonb"
	}
}

// hasOwnJSON reports whether the JSON form of a message is not an object with its fields.
func hasOwnJSON(m protoreflect.MessageDescriptor) bool {
	name, isWellKnown := strings.CutPrefix(m.ParentFile().Path(), "google/protobuf/")
	return isWellKnown && slices.Contains([]string{
		"any.proto", "duration.proto", "field_mask.proto", "struct.proto", "timestamp.proto", "wrappers.proto",
	}, name)
}
