package replica

import (
	"cmp"

	"github.com/understudy-rpc/understudy/replica/internal/node"
)

// ErrLastInSync is returned by [Replica.Stop] if the replica had no journal and no connected
// in-sync backup. The group's state is then lost, unless an unreachable member is still running.
var ErrLastInSync = node.ErrLastInSync

// IncompatibleError is returned by [Replica.Serve] if the replica's configuration is incompatible
// with its group's. Retrying with the same configuration does not help. Method options are compared
// only for the methods that both have.
type IncompatibleError struct {
	// Field is "protocol", "level", "version", "durability", "mode", a full method name, or "table"
	// or "migration" followed by a space and the name. It is "format" if a version of
	// Understudy that this one cannot read has written the journal, the log or the group's record;
	// the values are then empty.
	Field string
	Local string // this replica's value
	Group string // the group's value

	cause error
}

// Error describes the difference.
func (e *IncompatibleError) Error() string {
	return cmp.Or[error](e.cause, &node.IncompatibleError{Field: e.Field, Local: e.Local, Group: e.Group}).Error()
}
