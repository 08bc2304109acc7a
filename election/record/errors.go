package record

import (
	"errors"
	"fmt"

	"github.com/understudy-rpc/understudy/internal/format"
)

// The reasons for which a change of the record is rejected. Test for them with errors.Is.
var (
	// ErrExists means that the group has already been created.
	ErrExists = errors.New("election: group already exists")
	// ErrElectionLost means that the epoch passed to Elect is no longer current.
	ErrElectionLost = errors.New("election: lost: the primary has changed")
	// ErrNotInSync means that the incarnation is not in the in-sync set.
	ErrNotInSync = errors.New("election: not in sync")
	// ErrNotRegistered means that the incarnation has no live registration.
	ErrNotRegistered = errors.New("election: not registered")
	// ErrStaleView means that the group has changed since the given State was read.
	ErrStaleView = errors.New("election: stale view: the in-sync set or a registration has changed")
	// ErrDeposed means that the caller's epoch is no longer current.
	ErrDeposed = errors.New("election: deposed: the epoch has ended")
	// ErrPrimary means that the operation does not apply to the current primary.
	ErrPrimary = errors.New("election: member is the primary")
	// ErrAlive means that the group cannot be replaced because an in-sync member is registered,
	// or cannot count as new because a replica is.
	ErrAlive = errors.New("election: the group is alive: an in-sync replica is registered")
	// ErrOutdated is wrapped by an error that lists the replicas blocking a protocol upgrade.
	ErrOutdated = errors.New("election: replicas do not support protocol")
)

// A MalformedError reports a key in the store whose value cannot be decoded, because it is invalid
// or a newer version of Understudy has written it.
type MalformedError struct {
	Key    string
	Reason string

	isNewer bool
}

// Is reports whether target is the library's error for a newer format, and e has that cause.
func (e *MalformedError) Is(target error) bool { return e.isNewer && target == format.ErrNewer }

func (e *MalformedError) Error() string {
	if e.isNewer { // the remedy for a malformed key would delete the record
		return fmt.Sprintf("election: cannot read the key %q: %s", e.Key, e.Reason)
	}
	return fmt.Sprintf("election: malformed key %q: %s", e.Key, e.Reason)
}

// An InvalidError reports an invalid argument. Nothing was written to the store.
type InvalidError struct {
	Field  string
	Reason string
}

func (e *InvalidError) Error() string {
	return fmt.Sprintf("election: invalid %s: %s", e.Field, e.Reason)
}
