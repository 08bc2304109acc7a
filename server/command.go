package server

import (
	"context"
	"errors"
	"flag"
	"fmt"
	"log/slog"
	"os"
	"os/signal"
	"path/filepath"
	"slices"
	"strings"
	"syscall"
	"time"

	"google.golang.org/grpc"

	"github.com/understudy-rpc/understudy/internal/logs"
	"github.com/understudy-rpc/understudy/replica"
	"github.com/understudy-rpc/understudy/server/internal/settings"
)

const usage = `Usage: %s [flags]

Runs one replica of %s. A deployment needs:

  a store         -etcd or -kubernetes
  certificates    -tls
  a disk          -journal
  an address      -advertise

Then run this once for each new group:  understudyctl create %[2]s

To develop with one process:            go run . -dev
To develop with three replicas:         understudyctl dev -- go run .

With an archive, the same program can instead:

  mirror the tables to SQL      %[1]s -archive LOCATION -mirror postgres://USER@HOST/DATABASE
  save the rows at a point      %[1]s export -archive LOCATION -before ENTRY -out FILE

Each of the server's flags has an environment variable: -etcd-tls is UNDERSTUDY_ETCD_TLS.

`

// commandLine holds what [ParseFlags] has found besides the settings.
type commandLine struct {
	service string         // the name in the program, which -service may replace
	export  *exportCommand // nil unless the first argument is "export"
	err     error          // from the environment variables
}

// ParseFlags returns the configuration of the named service from the process's flags and
// environment variables, for [New]. Call it once, in place of flag.Parse: it parses
// flag.CommandLine, including the program's own flags, and sets flag.Usage. It exits after -help,
// and with code 2 after an unknown flag or any argument other than a leading "export". New reports
// all other problems together.
//
// It declares the flags of docs/reference/flags.md except -log-level, so it panics if the program
// has a flag of the same name. For other names, or for arguments, fill in a [Config] yourself or
// use [Config.Parse].
func ParseFlags(service string) Config { return parseFlags(service, nil) }

// parseFlags implements ParseFlags. err is nil, or a problem that the caller has found in the
// environment variables for its own flags. It is reported together with the others.
func parseFlags(service string, err error) Config {
	flag.Usage = func() {
		fmt.Fprintf(flag.CommandLine.Output(), usage, filepath.Base(os.Args[0]), service)
		flag.PrintDefaults()
	}

	line := &commandLine{service: service}
	args := os.Args[1:]
	if len(args) > 0 && args[0] == "export" {
		args = args[1:]
		line.export = declareExport(flag.CommandLine)
	}

	c := Config{Service: service, commandLine: line}

	// Parse declares the server's flags, and sets them from the environment and then from args.
	line.err = errors.Join(err, c.Parse(flag.CommandLine, args))
	if flag.NArg() > 0 {
		// The flags after the argument were not parsed, so further checks would miss them.
		unexpected := fmt.Errorf("server: unexpected argument %q", flag.Arg(0))
		exit(exitInvalidConfig, withUsageHint(errors.Join(line.err, unexpected)))
	}
	return c
}

// isExport reports whether the process runs the command export.
func (c Config) isExport() bool { return c.commandLine != nil && c.commandLine.export != nil }

// withUsageHint extends the error of an invalid configuration. It lists the environment variables
// that set flags, and points to -help.
func withUsageHint(err error) error {
	// The problems name flags, which the user may never have passed. A scratch FlagSet supplies the
	// names of the server's flags, and so of their variables.
	own := new(flag.FlagSet)
	new(Config).declare(own)
	if names := settings.SetVariables(own); len(names) > 0 {
		err = fmt.Errorf("%w\nThese environment variables set flags: %s", err, strings.Join(names, ", "))
	}
	return fmt.Errorf("%w\nRun with -help for all settings", err)
}

// Main runs one replica of the named service, and returns after a graceful stop on SIGINT or
// SIGTERM. A second signal ends the process at once. Main exits with code 2 if the configuration is
// invalid, and with code 1 after any other error.
//
// Main is [ParseFlags] and [Run] with [WithProcessTuning], so register can read the program's own
// flags. It also makes slog.Default write JSON to standard error, or text in development mode, and
// adds the flag -log-level.
//
// Main handles SIGPIPE, so that the process outlives the reader of standard error. A replica of a
// development group does not, so that it ends with understudyctl dev.
//
// With -mirror the process is a mirror; see [WithMirror]. If the first argument is "export", Main
// writes the state at a point of the archive to a snapshot file, and returns; see
// docs/runbooks/bad-call.md.
func Main(service string, kind replica.Kind, register func(grpc.ServiceRegistrar), opts ...Option) {
	// Declare -log-level, and take its default from its environment variable.
	level := slog.LevelInfo
	levelErr := settings.FromEnvironment(declareProcess(flag.CommandLine, &level))
	c := parseFlags(service, levelErr)

	logOptions := &slog.HandlerOptions{Level: level}
	var handler slog.Handler = slog.NewJSONHandler(os.Stderr, logOptions)
	if c.Dev || c.isExport() {
		handler = slog.NewTextHandler(os.Stderr, logOptions)
	}
	slog.SetDefault(slog.New(handler))

	// The reader of standard error may exit or stall. Without a handler for SIGPIPE, Go would end
	// the process at its next record. A development group is exempt. Its replicas are started by
	// understudyctl dev, which reads their output, and one that outlived it would keep the ports
	// that the next run needs. A standalone replica runs with -dev, but without that command.
	if isInDevelopmentGroup := c.Dev && !c.isStandalone(); !isInDevelopmentGroup {
		signal.Notify(make(chan os.Signal, 1), syscall.SIGPIPE)
	}
	log := logs.Default() // unlike slog.Default, it does not wait for the reader

	ctx, restoreSignals := signal.NotifyContext(context.Background(), os.Interrupt, syscall.SIGTERM)
	defer restoreSignals()
	context.AfterFunc(ctx, restoreSignals) // so that a second signal ends the process

	// A person reads the error of an invalid configuration or of an export, so it is plain text.
	// Other failures go to the log, which is written in the background and must be flushed. Clip
	// keeps append from writing to the caller's slice.
	switch err := Run(ctx, c, kind, register, append(slices.Clip(opts), WithProcessTuning())...); {
	case err == nil:
		log.Flush(logFlushTimeout)
	case errors.Is(err, errInvalidConfig):
		exit(exitInvalidConfig, err)
	case c.isExport():
		exit(exitFailure, err)
	case c.Mirror != "":
		log.Error("mirror failed", "err", err)
		exitAfterFlush(log)
	default:
		log.Error("replica failed", "err", err)
		exitAfterFlush(log)
	}
}

// logFlushTimeout limits how long Main waits for the reader of standard error before it ends.
const logFlushTimeout = 5 * time.Second

// exitAfterFlush exits with code 1 even if nobody reads the log, so that a supervisor can restart
// the process.
func exitAfterFlush(log *logs.Logger) {
	log.Flush(logFlushTimeout)
	os.Exit(exitFailure)
}

// The codes with which the process exits after an error.
const (
	exitFailure       = 1
	exitInvalidConfig = 2
)

// exit prints err to standard error, and ends the process.
func exit(code int, err error) {
	fmt.Fprintln(os.Stderr, err)
	os.Exit(code)
}
