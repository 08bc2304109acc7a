package workload

import (
	"errors"
	"flag"
	"io"
	"strconv"
	"strings"
	"time"

	"github.com/understudy-rpc/understudy/bench/internal/cli"
	"github.com/understudy-rpc/understudy/bench/measure"
	"github.com/understudy-rpc/understudy/bench/system"
)

const (
	maxDelay    = time.Second
	maxReplicas = 9
	maxCallers  = 4096
	maxRequest  = 1 << 20
)

// callsConfig holds the flags of the calls benchmark.
type callsConfig struct {
	measure.Plan
	json bool
}

func parseCalls(args []string, errOut io.Writer) (cfg callsConfig, err error) {
	systems := strings.Join(system.LevelNames(), ",")
	callers := "1,16,64"
	err = cli.Parse("calls", args, errOut, func(f *flag.FlagSet) {
		f.StringVar(&systems, "systems", systems, "comma-separated `names` of systems to compare with plain gRPC: "+
			strings.Join(system.ComparedNames(), ", "))
		f.StringVar(&callers, "callers", callers, cli.CallersUsage)
		f.IntVar(&cfg.Rounds, "rounds", 5,
			"number of measurement windows per system and caller count")
		f.DurationVar(&cfg.Bound, "bound", 0, "time budget, which may reduce the number of rounds; 0 is unlimited")
		f.DurationVar(&cfg.Window, "window", 800*time.Millisecond, "duration of one measurement window")
		f.DurationVar(&cfg.WarmUp, "warm-up", 100*time.Millisecond, "unmeasured load before each window")
		f.IntVar(&cfg.Replicas, "replicas", 3, "number of replica processes")
		f.IntVar(&cfg.Request, "request", 100, "request size in `bytes`")
		f.IntVar(&cfg.Sessions, "sessions", 1, cli.SessionsUsage)
		f.IntVar(&cfg.Groups, "groups", 1, cli.GroupsUsage)
		f.DurationVar(&cfg.Think, "think", 0, "pause after each call")
		f.DurationVar(&cfg.Turn, "turn", 0, cli.TurnUsage)
		f.BoolVar(&cfg.Streams, "streams", false, cli.StreamsUsage)
		f.DurationVar(&cfg.Deadline, "deadline", 10*time.Second, "timeout per call; 0 disables it")
		f.DurationVar(&cfg.Delay, "delay", 0, cli.DelayUsage)
		f.BoolVar(&cfg.Tight, "tight", false, cli.TightUsage)
		f.BoolVar(&cfg.json, "json", false, "write JSON, with every window, instead of a table")
		f.StringVar(&cfg.Profile, "profile", "",
			"existing `directory` for profiles of all processes, taken in extra unmeasured windows")
		f.DurationVar(&cfg.ProfileFor, "profile-for", 5*time.Second, "duration of each profile")
	}, func() (err error) {
		cfg.Systems, err = system.ParseNames(systems)
		return errors.Join(err, parseCallers(&cfg.Plan, callers),
			cli.ErrorIf(cfg.Rounds < 1 || cfg.Bound < 0, "-rounds must be at least 1, and -bound not negative"),
			cli.ErrorIf(cfg.Window <= 0 || cfg.WarmUp <= 0 || cfg.ProfileFor <= 0,
				"-window, -warm-up and -profile-for must be positive"),
			cli.ErrorIf(cfg.Replicas < 1 || cfg.Replicas > maxReplicas, "-replicas must be from 1 to %d", maxReplicas),
			cli.ErrorIf(cfg.Request < system.MinRequest || cfg.Request > maxRequest, "-request must be from %d to %d",
				system.MinRequest,
				maxRequest),
			cli.ErrorIf(cfg.Deadline < 0, "-deadline must not be negative"),
			cli.ErrorIf(cfg.Delay < 0 || cfg.Delay > maxDelay, "-delay must be from 0 to %v", maxDelay),
		)
	})
	return cfg, err
}

// parseCallers appends a comma-separated list of numbers to cfg.Callers.
func parseCallers(cfg *measure.Plan, callers string) (err error) {
	for s := range strings.SplitSeq(callers, ",") {
		n, parseErr := strconv.Atoi(s)
		err = errors.Join(err,
			cli.ErrorIf(parseErr != nil || n < 1 || n > maxCallers, "invalid -callers value %q; use 1 to %d", s,
				maxCallers))
		cfg.Callers = append(cfg.Callers, n)
	}
	return err
}

// Calls compares unary or streaming calls with plain gRPC, and prints a table.
func Calls(args []string, out, errOut io.Writer) error {
	cfg, err := parseCalls(args, errOut)
	if err != nil {
		return err
	}
	ctx, cancel := cli.Interruptible(cfg.Limit())
	defer cancel()
	r, err := measure.Run(ctx, cfg.Plan, errOut)
	if err != nil {
		return err
	}
	if cfg.json {
		return r.WriteJSON(out)
	}
	return r.WriteText(out)
}
