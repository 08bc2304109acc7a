package record

import (
	"strconv"
)

// A Member is one incarnation of a replica. The name persists across restarts, and each start is a
// new incarnation. The zero value means no member.
type Member struct {
	// Name must satisfy ValidName.
	Name string `json:"name,omitempty"`
	// Incarnation is a random, nonzero number chosen at each start.
	Incarnation uint64 `json:"incarnation,string"`
}

// IsZero reports whether m is the zero Member.
func (m Member) IsZero() bool { return m == Member{} }

// String returns name#incarnation, with the incarnation in hexadecimal, or "none" if m is zero.
func (m Member) String() string {
	if m.IsZero() {
		return "none"
	}
	return m.Name + "#" + strconv.FormatUint(m.Incarnation, 16)
}

// Validate returns an *InvalidError if the name is invalid or the incarnation is 0.
func (m Member) Validate() error {
	if err := ValidName(m.Name); err != nil {
		return err
	}
	if m.Incarnation == 0 {
		return &InvalidError{Field: "incarnation", Reason: "is 0"}
	}
	return nil
}

// A Replica is a registered member with its addresses and capabilities.
type Replica struct {
	Member
	// Addr is the host:port that clients dial. Never empty.
	Addr string `json:"addr,omitempty"`
	// PeerAddr is the host:port that other replicas dial.
	PeerAddr string `json:"peerAddr,omitempty"`
	// Host identifies the machine and network namespace, which is the scope of a loopback address.
	// It has at most 128 bytes and is empty if unknown.
	Host string `json:"host,omitempty"`
	// RecoveredFrom is the earlier incarnation whose state the replica recovered from disk, or 0.
	// The replica inherits that incarnation's eligibility for election.
	RecoveredFrom uint64 `json:"recoveredFrom,string,omitempty"`
	// Proof is that of the replica's journal when the replica started, or is zero.
	Proof Proof `json:"proof,omitzero"`
	// Passive is set if the replica does not execute requests as a backup. Such a replica is
	// elected only as a last resort.
	Passive bool `json:"passive,omitempty"`
	// Versions is a comma-separated list of the replica's service version and the versions that
	// behave identically. At most 1024 bytes.
	Versions string `json:"versions,omitempty"`
	// Durability is that of the replica's journal, in the form of Group.Durability.
	Durability string `json:"durability,omitempty"`
	// Protocol is the newest protocol version that the replica supports, or 0 if unknown. The
	// replica also supports the preceding version.
	Protocol uint32 `json:"protocol,omitempty"`
	// SupportsQuorumCommit is set by every replica. This build ignores it, but some supported
	// builds keep a replica without it out of a group with [QuorumSynced].
	SupportsQuorumCommit bool `json:"supportsQuorumCommit,omitempty"`
}

// Is reports whether r is m or has recovered m's state from disk.
func (r Replica) Is(m Member) bool {
	if r.Name != m.Name {
		return false
	}

	// The name alone proves nothing: a replica that restarts with an empty disk has it too, and its
	// election would lose every write.
	hasRecovered := r.RecoveredFrom != 0 && r.RecoveredFrom == m.Incarnation
	return r.Incarnation == m.Incarnation || hasRecovered
}

// MayDisplace reports whether r may register while holder is registered under its name: holder is
// the same incarnation, or is the member dead, which the caller knows to have stopped.
func (r Replica) MayDisplace(holder, dead Member) bool { return holder == r.Member || holder == dead }

// Validate returns an *InvalidError unless r can be registered.
func (r Replica) Validate() error {
	if err := r.Member.Validate(); err != nil {
		return err
	}
	if r.Addr == "" {
		return &InvalidError{Field: "address", Reason: "is empty"}
	}
	if err := ValidText("address", r.Addr, maxAddr); err != nil {
		return err
	}
	if err := r.Proof.validate(); err != nil {
		return err
	}
	if err := ValidText("host", r.Host, maxName); err != nil {
		return err
	}
	if err := ValidText("durability", r.Durability, maxName); err != nil {
		return err
	}
	if err := ValidText("versions", r.Versions, maxVersions); err != nil {
		return err
	}
	return ValidText("peer address", r.PeerAddr, maxAddr)
}
