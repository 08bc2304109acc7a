// Package format defines the versions of everything that Understudy stores, and the errors for
// data of other versions. docs/reference/compatibility.md says how a release introduces a version.
//
// The protocol version, wire.Protocol, covers content: all messages, log entries and replicated
// state, whether they are sent or stored. Each checkpoint, journal record of entries and snapshot
// file names the protocol that was active when it was written. replay.go has the constants that
// determine what an entry does.
//
// The constants below cover the containers of that content. A reader must find a container's
// version before it can tell newer data from corrupt data, so each constant names the parts that no
// later version may change.
package format

import (
	"errors"
	"fmt"
)

// The newest version of each container. A build reads it and all earlier ones that were released.
const (
	// Directory is the version of the data directory of module journal/disk. Versions below 5 are
	// retired. The file UNDERSTUDY always exists, and GROUP is always a line of JSON with the
	// number Format, followed by a line with its CRC.
	Directory = 5
	// Checkpoint is the version of package checkpoint's encoding. That always starts with the magic
	// string and the version, and ends with a CRC of all preceding bytes.
	Checkpoint = 1
	// Snapshot is the version of package archive's encoding. That always starts with the magic
	// string and the version.
	Snapshot = 1
	// Archive is the version of the objects of module journal/archive. Each always starts with the
	// magic string and the version, and ends with the length and the SHA-256 of what precedes.
	Archive = 1
	// Record is the version of a group's record in the election store, including the shard map. It
	// is always a JSON object with the number "format".
	Record = 1
)

// RetiredProtocol is the protocol of the builds before the first release. A retired version is one
// that no release reads or speaks. The one exception is a snapshot file from which no handler has
// to continue; see archive.Archive.CheckRestorable.
const RetiredProtocol = 1

// FirstProtocol is the protocol, and the client protocol, of the first release.
const FirstProtocol = 2

// RetiredRemedy says how to move a group from a retired version to this build.
const RetiredRemedy = "to keep the data, run understudyctl snapshot save with the old build while no call or " +
	"stream is open, and restore that file with this build and empty directories"

// ErrRetired is wrapped by every error for data of a retired version. Such data is not corrupt: a
// caller must not skip, move, replace or delete it.
var ErrRetired = errors.New("it was written by a build of Understudy that precedes the first release; " + RetiredRemedy)

// ErrNewer is wrapped by every error for data that only a later build can read. Such data is not
// corrupt: a caller must not skip, move, replace or delete it.
var ErrNewer = errors.New("it was written by a newer version of Understudy; upgrade to that version or a later one")

// Check returns an error that wraps ErrNewer if version exceeds newest. subject precedes the number
// in the error, as in "the snapshot has format".
func Check(subject string, version, newest uint32) error {
	if version <= newest {
		return nil
	}
	return fmt.Errorf("%s %d, but this build reads up to %d: %w", subject, version, newest, ErrNewer)
}
