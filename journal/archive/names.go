package archive

import (
	"cmp"
	"crypto/sha256"
	"encoding/hex"
	"fmt"
	"math/rand/v2"
	"path"
	"slices"
	"strings"
	"time"

	"filippo.io/age"

	"github.com/understudy-rpc/understudy/election/record"
)

// Names hold all that the uploader needs to know about an object, because it cannot decrypt one:
//
//	GROUP/CREATED-ID-NUMBER-EPOCH/                              a timeline
//	    log/HOUR/ENTRY-TIME-ENTRY-TIME-MOVE.RANDOM              a segment
//	    base/NUMBER-ENTRY-TIME-UPLOADED-BUILD-PROMOTED.RANDOM   a base
//	    meta/release-CREATED-BUILD.RANDOM                       the descriptors of a release
//	    meta/skip-ID.RANDOM                                     a skipped execution
//
// In the name of an encrypted object, RANDOM ends with a dash and the fingerprint of the
// recipients.
const (
	logDir  = "log/"
	baseDir = "base/"
	metaDir = "meta/"

	releasePrefix = "release-"
	skipPrefix    = "skip-"

	createdLayout = "20060102T150405Z"
	hourLayout    = "2006-01-02T15/"
)

// unique returns name with a random suffix. If the object is encrypted, the suffix ends with the
// fingerprint of the recipients.
//
// The suffix gives each attempt to upload its own name. An attempt can store its object and still
// report a failure. A retry under the same name would replace that object, and some servers delete
// an object when its replacement is interrupted.
func unique(name, fingerprint string) string {
	name = fmt.Sprintf("%s.%016x", name, rand.Uint64())
	if fingerprint == "" {
		return name
	}
	return name + "-" + fingerprint
}

// fingerprintOf returns the fingerprint of the recipients that unique has added to an object's
// name. It is empty if the object is not encrypted.
func fingerprintOf(name string) string {
	_, fingerprint, _ := strings.Cut(path.Ext(name), "-")
	return fingerprint
}

// fingerprintRecipients returns a short hash of a set of public keys, or "" for the empty set.
// Names include the hash, so that a replica, which cannot decrypt, can tell which objects were
// encrypted to other keys than its own.
func fingerprintRecipients(recipients []age.Recipient) string {
	if len(recipients) == 0 {
		return ""
	}

	var keys []string
	for _, r := range recipients {
		// A recipient's String method returns its public key. Without that method, use only the
		// type's name, because the fields may hold a passphrase.
		key := fmt.Sprintf("%T", r)
		if public, ok := r.(fmt.Stringer); ok {
			key = public.String()
		}
		keys = append(keys, key)
	}

	// Neither the order of the keys nor a repeated key may change the fingerprint.
	slices.Sort(keys)
	sum := sha256.Sum256([]byte(strings.Join(slices.Compact(keys), "\n")))
	return hex.EncodeToString(sum[:8])
}

// stem returns an object's name without the random suffix and the fingerprint that unique has
// added.
func stem(name string) string { return strings.TrimSuffix(name, path.Ext(name)) }

// position identifies an entry. A rollback reuses order numbers, but at other times.
type position struct {
	entry uint64
	time  int64 // in Unix microseconds
}

// compare orders positions by time first, because the entries after a rollback are newer than the
// discarded ones, although their order numbers may be lower.
func (p position) compare(q position) int {
	return cmp.Or(cmp.Compare(p.time, q.time), cmp.Compare(p.entry, q.entry))
}

// public converts p to the exported type. The initial state of a group has the time 0, which
// becomes the zero Time and not the year 1970.
func (p position) public() Position {
	if p.time == 0 {
		return Position{Entry: p.entry}
	}
	return Position{Entry: p.entry, Time: time.UnixMicro(p.time).UTC()}
}

// hourOf returns the subdirectory for the segments that end at a time in Unix microseconds.
func hourOf(micros int64) string { return time.UnixMicro(micros).UTC().Format(hourLayout) }

// timelineID is the parsed name of a timeline.
type timelineID struct {
	created time.Time
	group   uint64 // the group ID
	number  uint64 // orders the timelines of one group ID, whatever the replicas' clocks show
	// epoch is that of the primary that started the timeline. The first segment of a deposed
	// primary can arrive after its successor has started a timeline with the same number. The epoch
	// keeps the two apart. In one directory, the late segment would look like the start of a log
	// with a hole.
	epoch uint64
}

// String returns the name of the timeline's directory, without a slash.
func (id timelineID) String() string {
	return fmt.Sprintf("%s-%016x-%d-%d", id.created.UTC().Format(createdLayout), id.group, id.number, id.epoch)
}

// compare orders the timelines of one group ID. A later timeline supersedes an earlier one.
func (id timelineID) compare(other timelineID) int {
	return cmp.Or(cmp.Compare(id.number, other.number), cmp.Compare(id.epoch, other.epoch),
		id.created.Compare(other.created))
}

// parseTimeline is the inverse of timelineID.String, for a directory name that ends with a slash.
// Like the other parsers, it formats the result again and compares, because Sscanf also accepts
// names that this package never writes.
func parseTimeline(name string) (id timelineID, ok bool) {
	created, rest, _ := strings.Cut(name, "-")
	_, err := fmt.Sscanf(rest, "%x-%d-%d", &id.group, &id.number, &id.epoch)
	if err == nil {
		id.created, err = time.Parse(createdLayout, created)
	}
	return id, err == nil && name == id.String()+"/"
}

// segment is the parsed name of a segment, which has the entries (after, last]. The first segment
// of a timeline is empty.
type segment struct {
	name        string // in the store
	after, last position
	move        uint64 // the last entry that changes the shard's slots, or 0
}

// stem returns the name of s within its timeline, without the suffix that unique adds.
func (s segment) stem() string {
	return fmt.Sprintf("%s%s%d-%d-%d-%d-%d", logDir, hourOf(s.last.time),
		s.after.entry, s.after.time, s.last.entry, s.last.time, s.move)
}

// mayHave reports whether p is one of the ends of s, or can be an entry between them. It cannot be
// certain, because the name of s gives only the positions of its ends.
func (s segment) mayHave(p position) bool {
	hasEntry := s.after.entry < p.entry && p.entry < s.last.entry
	hasTime := s.after.time <= p.time && p.time <= s.last.time
	isInside := hasEntry && hasTime
	return p == s.after || p == s.last || isInside
}

// parseSegment parses the full name of an object. ok is false unless segment.stem produces that
// name, and the segment does not end before it starts.
func parseSegment(name string) (s segment, ok bool) {
	s.name = name
	_, err := fmt.Sscanf(path.Base(name), "%d-%d-%d-%d-%d.",
		&s.after.entry, &s.after.time, &s.last.entry, &s.last.time, &s.move)
	isOrdered := s.after.entry <= s.last.entry && s.after.time <= s.last.time
	return s, err == nil && isOrdered && strings.HasSuffix(stem(name), s.stem())
}

// base is the parsed name of a base.
type base struct {
	name     string   // in the store
	number   uint64   // orders the uploads; a new primary's checkpoint may precede the last base
	at       position // the last entry that the checkpoint includes
	uploaded int64    // the time of the timeline's last entry when the upload began
	build    uint64   // of the release that has uploaded the base
	promoted uint64   // the epoch of the last promotion before the checkpoint, or 0
}

// stem returns the name of b within its timeline, without the suffix that unique adds.
func (b base) stem() string {
	return fmt.Sprintf("%s%d-%d-%d-%d-%x-%d", baseDir, b.number, b.at.entry, b.at.time, b.uploaded, b.build, b.promoted)
}

// parseBase parses the full name of an object. ok is false unless that is a base's name.
func parseBase(name string) (b base, ok bool) {
	b.name = name
	_, err := fmt.Sscanf(path.Base(name), "%d-%d-%d-%d-%x-%d.",
		&b.number, &b.at.entry, &b.at.time, &b.uploaded, &b.build, &b.promoted)
	return b, err == nil && strings.HasSuffix(stem(name), b.stem())
}

// isRelease reports whether the named object holds the descriptors of a release.
func isRelease(name string) bool { return strings.HasPrefix(path.Base(name), releasePrefix) }

// parseSkip parses the name of an object that records an execution which an operator has skipped.
// It returns the execution's ID, and the entry that has created the execution. ok is false for any
// other name.
func parseSkip(name string) (id string, entry uint64, ok bool) {
	id, ok = strings.CutPrefix(path.Base(stem(name)), skipPrefix)
	entry, err := record.ParseEntryID(id)
	return id, entry, ok && err == nil
}

// chain returns the segments that lead to the newest entry, in log order. all must be sorted by the
// segments' last entries, as timelineDir.segmentsOf does.
//
// Each segment starts where its predecessor ends. chain follows these links backwards from the
// newest segment. It thereby omits the duplicates, and the entries that a rollback has discarded.
// If a predecessor is missing, chain continues with the newest earlier segment, so the result has a
// hole.
func chain(all []segment) []segment {
	var linked []segment
	for _, s := range slices.Backward(all) {
		if len(linked) > 0 {
			next := linked[len(linked)-1] // the earliest segment so far, which s must precede
			isPredecessor := s.last == next.after

			// A segment that ends at a lower order number but at a later time is not before a hole.
			// It is on the other side of a rollback.
			precedesHole := s.last.entry < next.after.entry && s.last.time <= next.after.time
			if !isPredecessor && !precedesHole { // s is a duplicate, or on another branch
				continue
			}
		}
		linked = append(linked, s)
	}
	slices.Reverse(linked)
	return linked
}
