package election

import (
	"context"
	"log/slog"
	"time"
)

// A Store holds the records of any number of groups. Its methods are safe for concurrent use.
// [NewEtcdStore] and the packages kubernetes and memory provide implementations.
type Store interface {
	// Open returns a handle to the named group, which need not exist. It does not block or send
	// anything, and the handle needs no closing. If group does not satisfy ValidName, every method
	// of the handle returns an *InvalidError and Watch never sends.
	//
	// Unstable: this serves Understudy's own packages and tests, and may change in any release.
	Open(group string, c Config) Election

	// ListGroups returns the sorted names of the groups that exist, including those that are down.
	// A group that is created during the call may be missing.
	//
	// Unstable: this serves Understudy's own packages and tests, and may change in any release.
	ListGroups(ctx context.Context) ([]string, error)
}

// A Config holds the settings of one handle to a group. A zero field selects the store's default.
//
// Unstable: this serves Understudy's own packages and tests, and may change in any release.
type Config struct {
	// TTL is how long the handle's registrations survive without a renewal. It may be rounded up.
	// For etcd the default is DefaultTTL, and the minimum is 1.5 times etcd's own election timeout.
	TTL time.Duration
	// RelistInterval is how often Watch rereads the group, in case it has stalled silently. The
	// default for etcd is 5 s. Other stores may ignore it.
	RelistInterval time.Duration
	// Logger receives warnings about malformed records, lost registrations and failed watches.
	Logger *slog.Logger
}
