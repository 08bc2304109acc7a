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
	undefinedFunction      = "42883" // a server before version 16 lacks pg_input_is_valid
	invalidTableDefinition = "42P16" // CREATE OR REPLACE VIEW cannot change the existing columns
)

// hasCode reports whether err is an error of the server with the given SQLSTATE code.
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
	retryAt time.Time                           // after a failure, update does nothing until then
}

// view is the view of a table's rows, or of their history.
type view struct {
	service, table string
	isHistory      bool
}

// update creates or replaces the views that do not have this release's columns yet. It logs errors
// instead of returning them, because a user's query that locks a view, or a user's view that
// depends on one, must not stop the mirror.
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
			if conn.IsClosed() {
				// A lost connection is no fault of the view. The caller's next statement reports
				// the loss, and the caller's retry resumes with this view.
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

// report logs the error of a view unless it repeats that view's last error. Some errors persist for
// as long as the mirror runs.
func (all *views) report(v view, err error) {
	if hasCode(err, undefinedFunction) {
		err = fmt.Errorf("the views need PostgreSQL 16 or newer; upgrade it, or query understudy.rows: %w", err)
	}

	if all.failure[v] != err.Error() {
		all.failure[v] = err.Error()
		all.log.Warn("cannot update a view; its table is still mirrored", "view", v.name(), "err", err)
	}
}

// schema returns the unquoted name of the PostgreSQL schema that contains v.
func (v view) schema() string {
	if v.isHistory {
		return v.service + "_history"
	}
	return v.service
}

// name returns the qualified name of v, quoted for use in SQL.
func (v view) name() string { return pgx.Identifier{v.schema(), v.table}.Sanitize() }

// create creates or replaces v, with columns for the fields of the row type.
func (v view) create(ctx context.Context, conn *pgx.Conn, row protoreflect.MessageDescriptor) error {
	// PostgreSQL truncates a long name, so two tables whose names have the same beginning would
	// overwrite each other's view.
	if len(v.schema()) > maxIdentifier || len(v.table) > maxIdentifier {
		return fmt.Errorf("its name is longer than %d bytes; query understudy.rows instead", maxIdentifier)
	}

	// The statements of one Exec form a transaction. The advisory lock keeps the mirrors of several
	// shards from creating the same schema or view at once, which would fail. lock_timeout keeps a
	// user's long query on the view from blocking the mirror.
	prepare := `SELECT pg_advisory_xact_lock(hashtext('understudy')); SET LOCAL lock_timeout = '1s';
		CREATE SCHEMA IF NOT EXISTS ` + pgx.Identifier{v.schema()}.Sanitize() + ";"
	create := "CREATE OR REPLACE VIEW " + v.name() + " AS " + v.query(row)

	// Try a replacement first. It keeps the grants and the dependent views, but can only append
	// columns. Drop the view only if the columns are the problem: after another error, such as a
	// lock timeout, dropping the view would lose its grants needlessly.
	_, err := conn.Exec(ctx, prepare+create)
	if !hasCode(err, invalidTableDefinition) {
		return err
	}
	_, err = conn.Exec(ctx, prepare+"DROP VIEW IF EXISTS "+v.name()+";"+create)
	return err
}

// query returns the SELECT statement that defines v. The names of the columns that are not fields
// of the row begin with an underscore, so that a field may be called key or time.
func (v view) query(row protoreflect.MessageDescriptor) string {
	source := "understudy.rows"
	metadata := []string{"key", "names", "shard"}
	if v.isHistory {
		source = "understudy.changes"
		metadata = append(metadata, "id", "timeline", "entry", "call", "time", "method", "principal", "deleted")
	}

	var selected []string
	for _, name := range metadata {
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

// quote returns s as an SQL string constant. The form E'...' has the same meaning under either
// value of the server's setting standard_conforming_strings.
func quote(s string) string { return "E'" + strings.NewReplacer(`\`, `\\`, `'`, `''`).Replace(s) + "'" }

// column is a column of a view.
type column struct {
	name    string
	path    string // in the JSON value, as an SQL constant
	sqlType string
}

// columnsOf returns a column for each field of a row type. A type whose JSON form has no fields,
// such as Timestamp, gets the single column "value".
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

// read returns the SQL expression that extracts c from the jsonb column with the name value.
//
// The expression yields NULL for a value of another type, where a plain cast would fail the whole
// query. Such values occur because the history has rows of earlier releases, and because the
// planner may evaluate the expression for the rows of other tables.
func (c column) read(value string) string {
	text := "(" + value + " #>> " + c.path + ")"
	switch c.sqlType {
	case "jsonb":
		return value + " #> " + c.path
	case "text":
		return text
	case "bytea": // JSON holds bytes in base64
		return fmt.Sprintf("CASE WHEN %[1]s ~ '^[A-Za-z0-9+/]*={0,2}$' AND length(%[1]s) %% 4 = 0 "+
			"THEN decode(%[1]s, 'base64') END", text)
	default:
		return fmt.Sprintf("CASE WHEN pg_input_is_valid(%[1]s, '%[2]s') THEN %[1]s::%[2]s END", text, c.sqlType)
	}
}

// fieldType returns the SQL type of a field's column. PostgreSQL has no unsigned integers, so an
// unsigned field gets the next larger type.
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
	default: // a string, or the name of an enum's value
		return "text"
	}
}

// messageType returns the SQL type of a column that holds a message. A wrapper such as Int64Value
// has the type of the value that it wraps.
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

// hasOwnJSON reports whether m is a well-known type with a special JSON form, in place of an object
// with its fields. For example, a Timestamp is a string.
func hasOwnJSON(m protoreflect.MessageDescriptor) bool {
	name, isWellKnown := strings.CutPrefix(m.ParentFile().Path(), "google/protobuf/")
	return isWellKnown && slices.Contains([]string{
		"any.proto", "duration.proto", "field_mask.proto", "struct.proto", "timestamp.proto", "wrappers.proto",
	}, name)
}
