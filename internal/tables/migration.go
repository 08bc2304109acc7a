package tables

import (
	"context"
	"errors"
	"fmt"
	"slices"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/proto"

	pb "github.com/understudy-rpc/understudy/proto/understudy/v1"
)

// groupMigrations holds the results of MigrationRow.
const groupMigrations = groupPrefix + "migrations"

// A Migration is the declaration of an understudy.Migration.
type Migration struct {
	Name     string
	Finished bool     // the release requires that it is done
	Tables   []string // those that it converts, in order
	Convert  map[string]func(ctx context.Context, key string) error
}

// AddMigration declares a migration unless it is declared already, and returns it.
func (c *Catalog) AddMigration(name string) *Migration {
	if c.Migration(name) == nil {
		c.Tables[groupMigrations] = (*pb.Migration)(nil).ProtoReflect().Type()
		c.Migrations = append(c.Migrations,
			&Migration{Name: name, Convert: map[string]func(context.Context, string) error{}})
	}
	return c.Migration(name)
}

// Migration returns the migration with the given name, or nil.
func (c *Catalog) Migration(name string) *Migration {
	if i := slices.IndexFunc(c.Migrations, func(m *Migration) bool { return m.Name == name }); i >= 0 {
		return c.Migrations[i]
	}
	return nil
}

// AddTable declares the function that converts a row of a table.
func (m *Migration) AddTable(table string, convert func(ctx context.Context, key string) error) error {
	if m.Convert[table] != nil {
		return fmt.Errorf("migration %q has two functions for table %q", m.Name, table)
	}
	m.Tables = append(m.Tables, table)
	m.Convert[table] = convert
	return nil
}

func (c *Catalog) checkMigrations() error {
	var errs []error
	for _, m := range c.Migrations {
		for _, table := range m.Tables {
			if m.Finished {
				errs = append(errs, fmt.Errorf("migration %q is declared as finished, but has a function", m.Name))
				break
			}
			if c.Tables[table] == nil {
				errs = append(errs,
					fmt.Errorf("migration %q converts table %q, which is not declared", m.Name, table))
			}
		}
	}
	return errors.Join(errs...)
}

// MigrationRow returns the row that tells handlers about a migration that has started. Because it
// is a row, a read-only call sees it as of its other rows, and its change wakes those who wait.
func MigrationRow(name string, done bool) Row {
	value, _ := proto.MarshalOptions{}.MarshalAppend([]byte{}, &pb.Migration{Done: done}) // it has no strings
	return Row{groupMigrations, name, value}
}

// Migration reports the progress of a migration.
func (tx *Tx) Migration(name string) (started, done bool) {
	if tx.db.catalog.Migration(name) == nil {
		tx.Fail(status.Errorf(codes.FailedPrecondition,
			"understudy: migration %q is not registered with the replica; pass it to replica.Tables", name))
	}
	value := tx.read(newRowID(groupMigrations, name))
	return value != nil, len(value) > 0
}

// Size returns the size of the buffered writes in bytes.
func (tx *Tx) Size() int {
	tx.mu.Lock()
	defer tx.mu.Unlock()
	return tx.size
}
