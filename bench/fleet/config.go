package fleet

import (
	"time"
)

// Config describes the processes of a fleet and the calls of its client.
type Config struct {
	Replicas int           `json:"replicas"`
	Request  int           `json:"request"`  // bytes
	Deadline time.Duration `json:"deadline"` // per call; 0: none
	Delay    time.Duration `json:"delay"`    // added one-way network latency
	Tight    bool          `json:"tight"`    // use failure timeouts of about 100 ms
	Sessions int           `json:"sessions"` // client connections; 0 means 1
	Groups   int           `json:"groups"`   // Understudy groups per server process; 0 means 1
	Bulk     int           `json:"bulk"`     // MiB of filler in each snapshot
	Turn     time.Duration `json:"turn"`     // extra CPU time per call
	Think    time.Duration `json:"think"`    // pause between a caller's calls
	Streams  bool          `json:"streams"`  // exchange stream messages instead of making unary calls
	// Attempt is the per-attempt timeout of a Raft system's client. If it is 0, the client uses
	// only the first server.
	Attempt   time.Duration `json:"attempt"`
	Archive   string        `json:"-"` // where servers with a journal upload it; empty for no archive
	Program   string        `json:"-"` // executable of the child processes; empty for this one
	NoBallast bool          `json:"-"` // set where memory is measured; see meter.NewBallast
}

// DefaultConfig returns the configuration that the benchmarks start from.
func DefaultConfig() Config {
	return Config{Replicas: 3, Request: 100, Deadline: 10 * time.Second}
}
