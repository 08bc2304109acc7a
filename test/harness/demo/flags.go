package demo

import (
	"errors"
	"flag"
	"fmt"
	"net"
	"strings"
	"time"

	"github.com/understudy-rpc/understudy"
	"github.com/understudy-rpc/understudy/replica"
)

// Config holds a demo's command-line settings. Flags describes each one.
type Config struct {
	Duration  time.Duration
	KillEvery time.Duration
	NoKill    bool
	Scenario  string // empty: kill the primary periodically
	Mode      string // empty: all backups are semi-active
	Replicas  int
	Level     understudy.Level
	Etcd      string // empty: start an embedded etcd
	Logs      string // empty: write no log files
	Async     bool
}

// ProcessConfig holds the flags common to the replica and client subcommands.
type ProcessConfig struct {
	Etcd, Group string
	Verbose     bool
	Control     bool
}

// ReplicaConfig holds the flags of the replica subcommand.
type ReplicaConfig struct {
	ProcessConfig
	Name, Peers string
	Level       understudy.Level
	Passive     bool
	Version     string
	Compatible  string // a service version that may run in the same group; optional
	Shard       string // empty if the service is not sharded; the suite declares the flag
}

// DefaultEtcd is the default address of a local etcd.
const DefaultEtcd = "127.0.0.1:2379"

const maxReplicas = 26 // replicas are named a to z

const passive, mixed = "passive", "mixed" // values of --mode

// Flags registers the demo's flags.
func (c *Config) Flags(f *flag.FlagSet) {
	f.DurationVar(&c.Duration, "duration", 20*time.Second, "how long to run the load")
	f.DurationVar(&c.KillEvery, "kill-every", 3*time.Second,
		"interval between kills of the primary, which restarts after 1 s")
	f.BoolVar(&c.NoKill, "no-kill", false, "inject no failures")
	f.StringVar(&c.Scenario, "scenario", "", fmt.Sprintf(
		"`scenario` to run instead of killing the primary: handover (%d planned handovers), "+
			"upgrade (a rolling upgrade) or power-cut (%d simulated power cuts of all replicas, at level stable)",
		handovers, powerCuts))
	f.BoolVar(&c.Async, "async", false, "with --scenario power-cut, reply without waiting for disk syncs")
	f.StringVar(&c.Mode, "mode", "", fmt.Sprintf(
		"backup `mode`: %s (backups defer execution until takeover) or %s (every second one does)", passive, mixed))
	f.IntVar(&c.Replicas, "replicas", 3, "number of replica processes")
	f.StringVar(&c.Etcd, "etcd", "",
		"`host:port[,host:port]` of an existing etcd, in which each run creates a new group (default: embedded)")
	f.StringVar(&c.Logs, "logs", "", "existing `directory` for the replica and client logs")
	levelVar(f, &c.Level)
}

// Check validates the flags.
func (c *Config) Check() error {
	etcd := CheckEndpoints(c.Etcd)
	if c.Etcd == "" {
		etcd = nil
	}
	return errors.Join(
		checkPositive("duration", c.Duration),
		checkPositive("kill-every", c.KillEvery),
		CheckRange("replicas", c.Replicas, 1, maxReplicas),
		ErrorIf(c.Replicas == 1 && !c.NoKill, "--replicas 1 leaves no backup to take over; add --no-kill"),
		ErrorIf(c.Scenario != "" && c.Scenario != handover && c.Scenario != upgrade && c.Scenario != powerCut,
			"unknown --scenario %q; use %s, %s or %s", c.Scenario, handover, upgrade, powerCut),
		ErrorIf(c.Scenario == upgrade && c.Mode != "",
			"--scenario upgrade cannot compare the results of passive backups; omit --mode"),
		ErrorIf(c.Mode != "" && c.Mode != passive && c.Mode != mixed, "unknown --mode %q; use %s or %s",
			c.Mode, passive, mixed),
		ErrorIf(c.Mode != "" && c.Scenario == powerCut, "passive replicas do not support a journal; omit --mode"),
		etcd,
	)
}

// Flags registers the common flags. group is the default for --group.
func (p *ProcessConfig) Flags(f *flag.FlagSet, group string) {
	f.StringVar(&p.Etcd, "etcd", DefaultEtcd, "etcd endpoints, as `host:port[,host:port]`")
	f.StringVar(&p.Group, "group", group, "the group's `name`")
	f.BoolVar(&p.Verbose, "verbose", false, "log everything to stderr, not only warnings")
	f.BoolVar(&p.Control, "control", false,
		"read commands from stdin and write events to stdout (used by the demo)")
}

// Check validates the flags.
func (p *ProcessConfig) Check() error { return CheckEndpoints(p.Etcd) }

// Flags registers the replica's flags. group is the default for --group.
func (c *ReplicaConfig) Flags(f *flag.FlagSet, group string) {
	f.StringVar(&c.Name, "name", "", "replica `name`; keep it the same across restarts")
	f.StringVar(&c.Peers, "peers", "127.0.0.1:0",
		"`host:port` for traffic between replicas; a fixed port lets a restarted replica rejoin immediately")
	f.BoolVar(&c.Passive, "passive", false, "as a backup, defer execution until takeover")
	levelVar(f, &c.Level)
	f.StringVar(&c.Version, "version", "", "the service's `version`")
	f.StringVar(&c.Compatible, "compatible-with", "", "another service `version` that may run in the same group")
	c.ProcessConfig.Flags(f, group)
}

// Options converts the flags to options for replica.New.
func (c *ReplicaConfig) Options() []replica.Option {
	options := []replica.Option{replica.WithName(c.Name), replica.WithLevel(c.Level), replica.WithVersion(c.Version)}
	if c.Compatible != "" {
		options = append(options, replica.WithCompatibleVersions(c.Compatible))
	}
	if c.Shard != "" {
		options = append(options, replica.WithShard(c.Shard))
	}
	if c.Passive {
		options = append(options, replica.WithPassive(replica.Warm))
	}
	return options
}

// Check validates the flags.
func (c *ReplicaConfig) Check() error {
	return errors.Join(ErrorIf(c.Name == "", "--name is required"), c.ProcessConfig.Check())
}

func levelVar(f *flag.FlagSet, level *understudy.Level) {
	*level = understudy.Stable
	f.Func("level", "the group's `level`: reflected, direct or stable (default stable)", func(s string) (err error) {
		*level, err = understudy.ParseLevel(s)
		return err
	})
}

// Parse parses args, which must not include the subcommand, and then calls check. It prints any
// error or help text to the flag set's output. It returns flag.ErrHelp if help was requested.
func Parse(flags *flag.FlagSet, args []string, check func() error) error {
	err := flags.Parse(args)
	if err != nil {
		return err
	}
	if flags.NArg() > 0 {
		err = fmt.Errorf("unexpected argument %q; a subcommand must precede the flags", flags.Arg(0))
	} else {
		err = check()
	}
	if err != nil {
		fmt.Fprintf(flags.Output(), "%s: %v\n", flags.Name(), err)
	}
	return err
}

func checkPositive(name string, d time.Duration) error {
	return ErrorIf(d <= 0, "--%s must be positive", name)
}

// CheckRange returns an error if n, the value of the named flag, is outside [lo, hi].
func CheckRange(name string, n, lo, hi int) error {
	return ErrorIf(n < lo || n > hi, "--%s must be from %d to %d", name, lo, hi)
}

// ErrorIf returns a formatted error if cond is true, and nil otherwise.
func ErrorIf(cond bool, format string, args ...any) error {
	if !cond {
		return nil
	}
	return fmt.Errorf(format, args...)
}

// CheckEndpoints validates a comma-separated list of host:port addresses.
func CheckEndpoints(list string) error {
	for _, hostport := range strings.Split(list, ",") {
		if host, port, err := net.SplitHostPort(hostport); err != nil || host == "" || port == "" {
			return fmt.Errorf("%q is not a host:port", hostport)
		}
	}
	return nil
}
