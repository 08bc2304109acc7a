package slot

import (
	"crypto/sha256"
	"encoding/binary"
	"encoding/hex"
	"strings"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"
)

// A Share is the set of slots that one group of a sharded service owns.
type Share struct {
	Set
	// Unsettled reports that the group also has slots that are moving or suspended.
	Unsettled bool
}

// A Scope is the part of a service that a caller expects a scan to cover. It has three forms:
//
//	""               the whole service
//	"group"          whatever that group owns
//	"group/digest"   the slots with that digest, which the caller expects that group to own
type Scope string

// NewScope returns the scope of exactly the given slots of a group.
func NewScope(group string, slots *Set) Scope { return Scope(group + "/" + slots.Digest()) }

// Group returns the name of the scope's group, or "" for the whole service.
func (s Scope) Group() string {
	group, _, _ := strings.Cut(string(s), "/")
	return group
}

// Digest returns a short text that identifies the set.
func (s *Set) Digest() string {
	b, _ := binary.Append(nil, binary.LittleEndian, s[:]) // fails only for types without a fixed size
	sum := sha256.Sum256(b)
	return hex.EncodeToString(sum[:8])
}

// All returns the set of all slots.
func All() *Set {
	s := new(Set)
	for i := range s {
		s[i] = ^uint64(0)
	}
	return s
}

var (
	errUnsettled = status.Error(codes.Unavailable,
		"understudy: the scan would skip slots that are moving or suspended; retry, or see understudyctl shards list")
	errPartial = status.Error(codes.FailedPrecondition,
		"understudy: the scan would cover only one shard of the service; call each of transport.Groups")
	errOutdated = status.Error(codes.FailedPrecondition,
		"understudy: the scan would cover other slots than when the groups were listed; call transport.Groups again")
)

// CheckScan returns a status unless a scan of the share covers scope. A nil Share is that of an
// unsharded service.
func (s *Share) CheckScan(scope Scope) error {
	if s == nil {
		s = &Share{Set: *All()}
	}
	switch _, digest, isExact := strings.Cut(string(scope), "/"); {
	case isExact && digest == s.Digest(), !isExact && s.Len() == Count:
		return nil
	case s.Unsettled:
		return errUnsettled
	case isExact:
		return errOutdated
	case scope == "":
		return errPartial
	}
	return nil
}
