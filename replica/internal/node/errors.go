package node

import (
	"errors"
	"fmt"
	"strconv"

	"github.com/understudy-rpc/understudy/internal/wire"
)

// The reasons for which an incarnation ends.
var (
	errStopped            = errors.New("replica: stopped")
	errStoppedImmediately = fmt.Errorf("%w at once", errStopped)
	errEvicted            = errors.New("replica: evicted: no longer in-sync")
)

// ErrLastInSync reports that the only copy of the state was lost by stopping.
var ErrLastInSync = errors.New("replica: the last in-sync replica has stopped, and with it goes the group's state")

// MismatchError says that this replica can't be a member of the group: it was started with
// something that the group doesn't have.
type MismatchError struct {
	Field, Local, Group string

	text string // of Error, if it is another one
}

func mismatchedProtocol(local, group uint32) error {
	return &MismatchError{Field: "protocol", Local: strconv.FormatUint(uint64(local), 10),
		Group: strconv.FormatUint(uint64(group), 10), text: fmt.Sprintf(
			"replica: the group's protocol is %d, and this replica speaks %s", group, wire.DescribeUnsupported(local, group))}
}

func (e *MismatchError) Error() string {
	if e.text != "" {
		return e.text
	}
	text := fmt.Sprintf("replica: the group's %s is %q, this replica was started with %q", e.Field, e.Group, e.Local)
	if e.Field == "version" {
		text += fmt.Sprintf("; if that does the same with the same calls, start it with replica.CompatibleWith(%q); "+
			"if not, go on with the group's, or begin a group of another name", e.Group)
	}
	return text
}

// startError says that a replica can't be started as it was asked to.
type startError struct{ error }

func (e startError) Unwrap() error { return e.error }

// journalError ends Serve: whatever a journal couldn't write, nobody knows what it has.
type journalError struct{ error }

func (e journalError) Unwrap() error { return e.error }
