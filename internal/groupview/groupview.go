// Package groupview encodes a group's record for clients that have no access to the election store.
package groupview

import (
	"encoding/json"
	"fmt"
	"slices"
	"time"

	"github.com/understudy-rpc/understudy/election"
)

const (
	// MaxSize limits an encoded record, in bytes.
	MaxSize = 64 << 10
	// ReadTimeout limits how long a replica waits for the store before it sends its cached record.
	ReadTimeout = 500 * time.Millisecond
	// HeartbeatInterval is the longest time between two messages of a View stream.
	HeartbeatInterval = 2 * time.Second
)

// Marshal encodes the part of s that clients use. It omits the revision, so that the result changes
// only when the record does.
func Marshal(s election.State) ([]byte, error) {
	s.Revision = 0
	s.Skipped = nil
	s.Watermark = election.Watermark{}
	s.StoreError = nil
	s.Replicas = withoutPeerAddrs(s.Replicas)
	s.Unregistered = withoutPeerAddrs(s.Unregistered)
	return json.Marshal(s)
}

func withoutPeerAddrs(all []election.Replica) []election.Replica {
	all = slices.Clone(all)
	for i := range all {
		all[i].PeerAddr = ""
		all[i].Host = ""
	}
	return all
}

// Unmarshal decodes and validates the record at a revision.
func Unmarshal(b []byte, revision int64) (election.State, error) {
	var s election.State
	if err := json.Unmarshal(b, &s); err != nil {
		return election.State{}, fmt.Errorf("malformed group record: %w", err)
	}
	for _, r := range s.Addressable() {
		if err := r.Validate(); err != nil {
			return election.State{}, fmt.Errorf("malformed group record: %w", err)
		}
	}
	if s.ShardMap.IsZero() {
		s.ShardMap = election.ShardMap{}
	} else if err := s.ShardMap.Validate(); err != nil {
		return election.State{}, fmt.Errorf("malformed group record: %w", err)
	}
	s.Revision = revision
	return s, nil
}
