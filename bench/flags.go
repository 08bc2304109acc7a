package main

import (
	"errors"
	"flag"
	"fmt"
	"io"
	"strconv"
	"strings"
	"time"
)

// Command-line settings. The parse functions below describe each flag.
type (
	config struct {
		Systems  []string      `json:"systems"`
		Callers  []int         `json:"callers"`
		Rounds   int           `json:"rounds"`
		Bound    time.Duration `json:"bound"` // time budget for all rounds; 0: unlimited
		Window   time.Duration `json:"window"`
		WarmUp   time.Duration `json:"warm_up"` // unmeasured load before each window
		Replicas int           `json:"replicas"`
		Request  int           `json:"request"`  // bytes
		Deadline time.Duration `json:"deadline"` // per call; 0: none
		Delay    time.Duration `json:"delay"`    // added one-way network latency
		Tight    bool          `json:"tight"`
		Sessions int           `json:"sessions"` // client connections; 0 means 1
		Groups   int           `json:"groups"`   // Understudy groups per server process; 0 means 1
		Filled   int           `json:"filled"`   // number of prefilled keys
		Bulk     int           `json:"bulk"`     // MiB of filler in each snapshot
		Turn     time.Duration `json:"turn"`     // extra CPU time per call
		Think    time.Duration `json:"think"`    // pause between a caller's calls
		Streams  bool          `json:"streams"`  // exchange stream messages instead of making unary calls
		// Attempt is the per-attempt timeout of a Raft system's client. If it is 0, the client uses
		// only the first server.
		Attempt    time.Duration `json:"attempt"`
		Program    string        `json:"-"` // executable of the child processes; empty for this one
		NoBallast  bool          `json:"-"` // set where memory is measured; see ballastSize
		JSON       bool          `json:"-"`
		Profile    string        `json:"-"` // output directory; empty disables profiling
		ProfileFor time.Duration `json:"-"`
	}
	serverConfig struct {
		system      string
		name        string
		dir         string
		peers       string // host:port for the other servers
		etcd, group string
		delay       time.Duration
		tight       bool
		groups      int
		filled      int
		bulk        int
		turn        time.Duration
		ballast     bool
		tls         bool // set by withTLS
	}
	clientConfig struct {
		system      string
		etcd, group string
		servers     []string // host:port, the primary's first
		request     int
		deadline    time.Duration
		delay       time.Duration
		sessions    int
		groups      int
		think       time.Duration
		streams     bool
		attempt     time.Duration
		ballast     bool
		tls         bool // set by withTLS
	}
	breakdownConfig struct {
		dir      string
		resource string // a key of profileKinds
	}
)

const (
	delayUsage   = "one-way network delay added to client and peer connections"
	callersUsage = "comma-separated `numbers` of concurrent callers to measure"
	tightUsage   = "use election and failure timeouts of about 100 ms"

	ballastUsage  = "collect garbage only after at least 64 MiB of allocations"
	streamsUsage  = "exchange messages on one stream per caller instead of making unary calls"
	sessionsUsage = "number of client connections, each with its own session"
	turnUsage     = "extra CPU time that the handler spends on each call"
	groupsUsage   = "number of replica groups in each server process"

	maxGroups   = 64
	maxDelay    = time.Second
	maxReplicas = 9
	maxCallers  = 4096
	maxRequest  = 1 << 20
)

// usageError is a command-line error that has already been printed.
type usageError struct{ error }

// parse parses a subcommand's flags. declare registers them and check validates their values.
func parse(subcommand string, args []string, errOut io.Writer, declare func(*flag.FlagSet), check func() error) error {
	flags := flag.NewFlagSet(strings.TrimSpace("bench "+subcommand), flag.ContinueOnError)
	flags.SetOutput(errOut)
	declare(flags)
	switch err := flags.Parse(args); {
	case errors.Is(err, flag.ErrHelp):
		return err
	case err != nil:
		return &usageError{err}
	}
	err := errorIf(flags.NArg() > 0, "unexpected argument %q", flags.Arg(0))
	if err = errors.Join(err, check()); err != nil {
		fmt.Fprintf(errOut, "%s: %v\n", flags.Name(), err)
		return &usageError{err}
	}
	return nil
}

func parseBench(args []string, errOut io.Writer) (cfg config, err error) {
	systems := strings.Join(levelNames(), ",")
	callers := "1,16,64"
	err = parse("", args, errOut, func(f *flag.FlagSet) {
		f.StringVar(&systems, "systems", systems, "comma-separated `names` of systems to compare with plain gRPC: "+
			strings.Join(comparedNames(), ", "))
		f.StringVar(&callers, "callers", callers, callersUsage)
		f.IntVar(&cfg.Rounds, "rounds", 5,
			"number of measurement windows per system and caller count")
		f.DurationVar(&cfg.Bound, "bound", 0, "time budget, which may reduce the number of rounds; 0 is unlimited")
		f.DurationVar(&cfg.Window, "window", 800*time.Millisecond, "duration of one measurement window")
		f.DurationVar(&cfg.WarmUp, "warm-up", 100*time.Millisecond, "unmeasured load before each window")
		f.IntVar(&cfg.Replicas, "replicas", 3, "number of replica processes")
		f.IntVar(&cfg.Request, "request", 100, "request size in `bytes`")
		f.IntVar(&cfg.Sessions, "sessions", 1, sessionsUsage)
		f.IntVar(&cfg.Groups, "groups", 1, groupsUsage)
		f.DurationVar(&cfg.Think, "think", 0, "pause after each call")
		f.DurationVar(&cfg.Turn, "turn", 0, turnUsage)
		f.BoolVar(&cfg.Streams, "streams", false, streamsUsage)
		f.DurationVar(&cfg.Deadline, "deadline", 10*time.Second, "timeout per call; 0 disables it")
		f.DurationVar(&cfg.Delay, "delay", 0, delayUsage)
		f.BoolVar(&cfg.Tight, "tight", false, tightUsage)
		f.BoolVar(&cfg.JSON, "json", false, "write JSON, with every window, instead of a table")
		f.StringVar(&cfg.Profile, "profile", "",
			"existing `directory` for profiles of all processes, taken in extra unmeasured windows")
		f.DurationVar(&cfg.ProfileFor, "profile-for", 5*time.Second, "duration of each profile")
	}, func() (err error) {
		cfg.Systems, err = systemNames(systems)
		return errors.Join(err, parseCallers(&cfg, callers),
			errorIf(cfg.Rounds < 1 || cfg.Bound < 0, "-rounds must be at least 1, and -bound not negative"),
			errorIf(cfg.Window <= 0 || cfg.WarmUp <= 0 || cfg.ProfileFor <= 0,
				"-window, -warm-up and -profile-for must be positive"),
			errorIf(cfg.Replicas < 1 || cfg.Replicas > maxReplicas, "-replicas must be from 1 to %d", maxReplicas),
			errorIf(cfg.Request < minRequest || cfg.Request > maxRequest, "-request must be from %d to %d", minRequest,
				maxRequest),
			errorIf(cfg.Deadline < 0, "-deadline must not be negative"),
			errorIf(cfg.Delay < 0 || cfg.Delay > maxDelay, "-delay must be from 0 to %v", maxDelay),
		)
	})
	return cfg, err
}

func parseCallers(cfg *config, callers string) (err error) {
	for s := range strings.SplitSeq(callers, ",") {
		n, parseErr := strconv.Atoi(s)
		err = errors.Join(err,
			errorIf(parseErr != nil || n < 1 || n > maxCallers, "invalid -callers value %q; use 1 to %d", s,
				maxCallers))
		cfg.Callers = append(cfg.Callers, n)
	}
	return err
}

// delayText describes the network delay for a report heading, or returns "" if there is none.
func (cfg config) delayText() string {
	if cfg.Delay == 0 {
		return ""
	}
	return fmt.Sprintf("%v one-way delay; ", cfg.Delay)
}

// limit returns a generous timeout for the whole run.
func (cfg config) limit() time.Duration {
	windows := len(cfg.Systems) * len(cfg.Callers) * (2 + maxRetries) * cfg.Rounds
	all := time.Duration(windows) * (cfg.Window + cfg.WarmUp + 200*time.Millisecond)
	if cfg.Profile != "" {
		all += time.Duration(2*len(cfg.Systems)*len(cfg.Callers)) * (cfg.ProfileFor + time.Second)
	}
	return 2*all + 2*time.Minute
}

func parseServer(args []string, errOut io.Writer) (cfg serverConfig, err error) {
	if len(args) > 0 {
		cfg.system = args[0]
		args = args[1:]
	}
	err = parse("server", args, errOut, func(f *flag.FlagSet) {
		f.StringVar(&cfg.name, "name", "", "the server's `name`")
		f.StringVar(&cfg.dir, "folder", "", "data `directory`")
		f.StringVar(&cfg.peers, "peers", anyPort, "`host:port` for traffic between Understudy replicas")
		f.DurationVar(&cfg.delay, "delay", 0, delayUsage)
		f.BoolVar(&cfg.tight, "tight", false, tightUsage)
		f.IntVar(&cfg.groups, "groups", 1, groupsUsage)
		f.IntVar(&cfg.filled, "filled", 0, "number of `keys` to prefill")
		f.IntVar(&cfg.bulk, "bulk", 0, "`MiB` of filler in each snapshot")
		f.DurationVar(&cfg.turn, "turn", 0, turnUsage)
		f.BoolVar(&cfg.ballast, "ballast", false, ballastUsage)
		etcdVars(f, &cfg.etcd, &cfg.group)
	}, func() error {
		return errors.Join(checkSystem(cfg.system),
			errorIf(cfg.groups < 1 || cfg.groups > maxGroups, "-groups must be from 1 to %d", maxGroups),
			errorIf(cfg.filled < 0 || cfg.bulk < 0, "-filled and -bulk must not be negative"))
	})
	return cfg, err
}

func parseClient(args []string, errOut io.Writer) (cfg clientConfig, err error) {
	if len(args) > 0 {
		cfg.system = args[0]
		args = args[1:]
	}
	err = parse("client", args, errOut, func(f *flag.FlagSet) {
		f.Func("servers", "comma-separated server `addresses`, primary first", func(s string) error {
			cfg.servers = strings.Split(s, ",")
			return nil
		})
		f.IntVar(&cfg.request, "request", 100, "request size in `bytes`")
		f.DurationVar(&cfg.deadline, "deadline", 0, "timeout per call; 0 disables it")
		f.DurationVar(&cfg.delay, "delay", 0, delayUsage)
		f.IntVar(&cfg.sessions, "sessions", 1, sessionsUsage)
		f.IntVar(&cfg.groups, "groups", 1, groupsUsage)
		f.DurationVar(&cfg.think, "think", 0, "pause after each call")
		f.BoolVar(&cfg.streams, "streams", false, streamsUsage)
		f.DurationVar(&cfg.attempt, "attempt", 0,
			"Raft systems: timeout before trying the next server; 0 uses only the first server")
		f.BoolVar(&cfg.ballast, "ballast", false, ballastUsage)
		etcdVars(f, &cfg.etcd, &cfg.group)
	}, func() error {
		return errors.Join(checkSystem(cfg.system), errorIf(len(cfg.servers) == 0, "-servers is required"),
			errorIf(cfg.sessions < 1 || cfg.groups < 1 || cfg.think < 0,
				"-sessions and -groups must be at least 1, and -think not negative"))
	})
	return cfg, err
}

func parseBreakdown(args []string, errOut io.Writer) (cfg breakdownConfig, err error) {
	if len(args) > 0 {
		cfg.dir = args[0]
		args = args[1:]
	}
	err = parse("breakdown DIR", args, errOut, func(f *flag.FlagSet) {
		f.StringVar(&cfg.resource, "of", "cpu", "`resource` to break down: cpu, allocs or bytes")
	}, func() error {
		return errors.Join(errorIf(cfg.dir == "", "missing argument: the directory written by -profile"),
			errorIf(profileKinds[cfg.resource].text == "", "-of must be cpu, allocs or bytes"))
	})
	return cfg, err
}

func etcdVars(f *flag.FlagSet, etcd, group *string) {
	f.StringVar(etcd, "etcd", "", "`host:port` of etcd")
	f.StringVar(group, "group", "", "group `name`")
}

func checkSystem(name string) error {
	_, ok := findSystem(name)
	return errorIf(!ok, "unknown system %q", name)
}

func errorIf(cond bool, format string, args ...any) error {
	if !cond {
		return nil
	}
	return fmt.Errorf(format, args...)
}
