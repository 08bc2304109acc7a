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

// Config is what is set of a play on the command line. See the flags' usage.
type Config struct {
	Duration  time.Duration
	KillEvery time.Duration
	NoKill    bool
	Scenario  string // empty: primaries are killed
	Mode      string // of the backups; empty: all execute
	Replicas  int
	Level     understudy.Level
	Etcd      string // empty: an embedded one
	Logs      string // empty: nowhere
	Async     bool
}

// Part is what the play says to each process that it starts, or a person at a terminal.
type Part struct {
	Etcd, Group string
	Verbose     bool
	Control     bool
}

// ReplicaConfig is what it says to a replica besides.
type ReplicaConfig struct {
	Part
	Name, Peers string
	Level       understudy.Level
	Passive     bool
	Version     string
	Compatible  string // with this version; empty: with none
}

// DefaultEtcd is where a person's own etcd serves.
const DefaultEtcd = "127.0.0.1:2379"

const maxReplicas = 26 // a to z

const passive, mixed = "passive", "mixed" // modes

// Flags declares the flags of a play.
func (c *Config) Flags(f *flag.FlagSet) {
	f.DurationVar(&c.Duration, "duration", 20*time.Second, "how long the callers call")
	f.DurationVar(&c.KillEvery, "kill-every", 3*time.Second,
		"how often the primary is killed; it is started again 1 s later")
	f.BoolVar(&c.NoKill, "no-kill", false, "kill nobody")
	f.StringVar(&c.Scenario, "scenario", "", fmt.Sprintf(
		"another `scenario` than kills; handover: primaries hand over to each other, %d times; upgrade: another "+
			"version of the service takes the place of one replica after the other; power-cut: at level stable all "+
			"replicas are killed at once, %d times, and have on disk what was synced", handovers, powerCuts))
	f.BoolVar(&c.Async, "async", false, "in the scenario power-cut: the replicas don't wait for their disks")
	f.StringVar(&c.Mode, "mode", "", fmt.Sprintf(
		"which `backups` execute only when they take over; %s: all, %s: every other", passive, mixed))
	f.IntVar(&c.Replicas, "replicas", 3, "how many replicas, each a process of its own")
	f.StringVar(&c.Etcd, "etcd", "",
		"`host:port[,host:port]` of an etcd to use instead of an embedded one; the group has a new name in it")
	f.StringVar(&c.Logs, "logs", "", "an existing `folder` for all that the replicas and the client log")
	levelVar(f, &c.Level)
}

// Check says what is wrong with them.
func (c *Config) Check() error {
	etcd := Endpoints(c.Etcd)
	if c.Etcd == "" {
		etcd = nil
	}
	return errors.Join(
		positive("duration", c.Duration),
		positive("kill-every", c.KillEvery),
		Within("replicas", c.Replicas, 1, maxReplicas),
		Complain(c.Replicas == 1 && !c.NoKill, "--replicas 1 leaves nobody to take over: add --no-kill"),
		Complain(c.Scenario != "" && c.Scenario != handover && c.Scenario != upgrade && c.Scenario != powerCut,
			"there is no --scenario %q; there are %s, %s and %s", c.Scenario, handover, upgrade, powerCut),
		Complain(c.Scenario == upgrade && c.Mode != "", "a passive backup executes nothing that could be compared: "+
			"leave out --mode"),
		Complain(c.Mode != "" && c.Mode != passive && c.Mode != mixed, "there is no --mode %q; there are %s and %s",
			c.Mode, passive, mixed),
		Complain(c.Mode != "" && c.Scenario == powerCut, "a replica that has a disk can't be passive yet: "+
			"leave out --mode"),
		etcd,
	)
}

// Flags declares the flags of each process; group is its group's name by default.
func (p *Part) Flags(f *flag.FlagSet, group string) {
	f.StringVar(&p.Etcd, "etcd", DefaultEtcd, "`host:port[,host:port]` of the etcd")
	f.StringVar(&p.Group, "group", group, "the group's `name`")
	f.BoolVar(&p.Verbose, "verbose", false, "log everything to stderr, not only warnings")
	f.BoolVar(&p.Control, "control", false,
		"take commands from stdin and write events to stdout, as the parent process does")
}

// Check says what is wrong with them.
func (p *Part) Check() error { return Endpoints(p.Etcd) }

// Flags declares the flags of a replica.
func (c *ReplicaConfig) Flags(f *flag.FlagSet, group string) {
	f.StringVar(&c.Name, "name", "", "the replica's `name`, which outlives its processes")
	f.StringVar(&c.Peers, "peers", "127.0.0.1:0",
		"`host:port` for the other replicas; with a port of its own, a replica that was killed is back at once")
	f.BoolVar(&c.Passive, "passive", false, "execute only as the primary, or to take over")
	levelVar(f, &c.Level)
	f.StringVar(&c.Version, "version", "", "the service's `version`")
	f.StringVar(&c.Compatible, "compatible-with", "", "a `version` that does the same")
	c.Part.Flags(f, group)
}

// Options are those that these flags ask of replica.Join.
func (c *ReplicaConfig) Options() []replica.Option {
	options := []replica.Option{replica.WithName(c.Name), replica.WithLevel(c.Level), replica.WithVersion(c.Version)}
	if c.Compatible != "" {
		options = append(options, replica.WithCompatibleVersions(c.Compatible))
	}
	if c.Passive {
		options = append(options, replica.WithPassive(replica.Warm))
	}
	return options
}

// Check says what is wrong with them.
func (c *ReplicaConfig) Check() error {
	return errors.Join(Complain(c.Name == "", "--name is missing"), c.Part.Check())
}

func levelVar(f *flag.FlagSet, level *understudy.Level) {
	f.Func("level", "the group's `level`: reflected, direct or stable (default reflected)", func(s string) (err error) {
		*level, err = understudy.ParseLevel(s)
		return err
	})
}

// Parse reads args: flags alone, which check then looks at together. The subcommands come first:
// they were looked for before. What is wrong, usage and help have been written to the flags' output
// when it returns an error, which is flag.ErrHelp when help was asked for.
func Parse(flags *flag.FlagSet, args []string, check func() error) error {
	err := flags.Parse(args)
	if err != nil {
		return err
	}
	if flags.NArg() > 0 {
		err = fmt.Errorf("what is %q? Subcommands, replica, client and etcd, come first", flags.Arg(0))
	} else {
		err = check()
	}
	if err != nil {
		fmt.Fprintf(flags.Output(), "%s: %v\n", flags.Name(), err)
	}
	return err
}

func positive(name string, d time.Duration) error {
	return Complain(d <= 0, "--%s must be positive", name)
}

// Within complains of a flag that isn't.
func Within(name string, n, least, most int) error {
	return Complain(n < least || n > most, "--%s must be from %d to %d", name, least, most)
}

// Complain returns an error if something is wrong.
func Complain(wrong bool, format string, args ...any) error {
	if !wrong {
		return nil
	}
	return fmt.Errorf(format, args...)
}

// Endpoints checks a list of host:port.
func Endpoints(list string) error {
	for _, hostport := range strings.Split(list, ",") {
		if host, port, err := net.SplitHostPort(hostport); err != nil || host == "" || port == "" {
			return fmt.Errorf("%q is no host:port", hostport)
		}
	}
	return nil
}
