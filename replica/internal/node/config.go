package node

import (
	"context"
	"net"
	"strings"
	"time"

	clientv3 "go.etcd.io/etcd/client/v3"
	"google.golang.org/grpc/credentials"
	"google.golang.org/grpc/health"

	"github.com/understudy-rpc/understudy"
	"github.com/understudy-rpc/understudy/election"
	"github.com/understudy-rpc/understudy/internal/clock"
	"github.com/understudy-rpc/understudy/internal/logs"
	"github.com/understudy-rpc/understudy/internal/wire"
	"github.com/understudy-rpc/understudy/journal"
	"github.com/understudy-rpc/understudy/replica/internal/executor"
	"github.com/understudy-rpc/understudy/replica/internal/member"
	"github.com/understudy-rpc/understudy/replica/internal/server"
)

// Config is the validated result of package replica's options, which document the fields.
type Config struct {
	Group      string
	State      executor.State
	Stateless  bool
	Server     server.Config
	Status     func() any       // returns the public status, which operators receive as JSON
	EtcdClient *clientv3.Client // closed by the node; nil if the user supplied Store

	Name            string
	Versions        Versions
	Advertise       string
	AdvertisePeers  string
	SpoolDir        string // a folder; empty: the system's for such
	Standby         member.Standby
	Level           understudy.Level
	MinInSync       int
	MemoryLimit     int // bytes
	PeerListener    net.Listener
	PeerCreds       credentials.TransportCredentials
	PeerServerCreds credentials.TransportCredentials
	InsecurePeers   bool
	Log             *logs.Logger
	Replaces        uint64 // the group's id
	OnFailover      func(Failover)
	Store           election.Election
	Dial            func(context.Context, string) (net.Conn, error)
	Clock           clock.Clock
	Health          *health.Server
	Build           uint64 // which program this is
	Protocol        uint32 // the newest that it speaks
	Journal         journal.Journal
	AcceptDataLoss  bool
	RecoverFrom     journal.Journal // nil: none
	RecoverGroupID  uint64          // the ID of the group that wrote recovers
}

// fits compares the replica with a group that it is to join.
func (c *Config) checkCompatible(view election.State) error {
	switch g := view.Group; {
	case !wire.Supports(c.Protocol, g.Protocol):
		return mismatchedProtocol(c.Protocol, g.Protocol)
	case !c.acceptsLevel(g):
		return &MismatchError{Field: "level", Local: c.Level.String(), Group: g.Level}
	case !member.VersionsCompatible(c.Versions.String(), view.Versions):
		group, _, _ := strings.Cut(view.Versions, ",")
		return &MismatchError{Field: "version", Local: c.Versions.Own, Group: group}
	case g.Durability != durabilityOf(c.Journal):
		return &MismatchError{Field: "durability", Local: durabilityOf(c.Journal), Group: g.Durability}
	}
	return nil
}

// hasLevel says whether a group's level is one that this replica may take part in: what it asks for
// itself, or a higher one.
func (c *Config) acceptsLevel(g election.Group) bool {
	level, err := understudy.ParseLevel(g.Level)
	return err == nil && level >= c.Level
}

// durabilityOf is what a group's record says of its replicas' journals.
func durabilityOf(j journal.Journal) string {
	if j.Durability() == journal.InMemory {
		return ""
	}
	return j.Durability().String()
}

// Versions are the service's own, and those that do the same.
type Versions struct {
	Own        string
	Compatible []string
}

// String is how the store has them.
func (v *Versions) String() string {
	return strings.Join(append([]string{v.Own}, v.Compatible...), ",")
}

// The times of the protocol that aren't a member's, as docs/concepts.md lists them.
const (
	preVoteTimeout      = 100 * time.Millisecond // a peer that doesn't answer counts as not hearing
	idleInterval        = 50 * time.Millisecond  // R4: the idle interval
	relayDelay          = 3 * time.Millisecond   // how long what is passed on waits for more (R17)
	lazyUpdateInterval  = 250 * time.Millisecond // how often sources hear what nothing else tells them
	lazyUpdateShards    = 10                     // of the sessions, who hear lazily one part after the other
	slowTurnThreshold   = time.Second            // the watchdog names the method of a longer turn
	restoreStallTimeout = 30 * time.Second       // a Restore that neither reads nor returns has failed
	maxBackoffDoublings = 8                      // of the pause after an attempt to join that has failed: up to 12.8 s
	joinErrorThreshold  = 5                      // so many attempts to join that have failed are an error, fewer a warning
)
