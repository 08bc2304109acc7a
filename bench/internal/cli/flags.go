package cli

import (
	"errors"
	"flag"
	"fmt"
	"io"
)

// Descriptions of the flags that several commands have.
const (
	DelayUsage    = "one-way network delay added to client and peer connections"
	CallersUsage  = "comma-separated `numbers` of concurrent callers to measure"
	TightUsage    = "use election and failure timeouts of about 100 ms"
	BallastUsage  = "collect garbage only after at least 64 MiB of allocations"
	StreamsUsage  = "exchange messages on one stream per caller instead of making unary calls"
	SessionsUsage = "number of client connections, each with its own session"
	TurnUsage     = "extra CPU time that the handler spends on each call"
	GroupsUsage   = "number of replica groups in each server process"
)

// usageError is a command-line error that has already been printed.
type usageError struct{ error }

// Parse parses a command's flags. declare registers them and check validates their values.
func Parse(command string, args []string, errOut io.Writer, declare func(*flag.FlagSet), check func() error) error {
	flags := flag.NewFlagSet("bench "+command, flag.ContinueOnError)
	flags.SetOutput(errOut)
	declare(flags)
	switch err := flags.Parse(args); {
	case errors.Is(err, flag.ErrHelp):
		return err
	case err != nil:
		return &usageError{err}
	}
	err := ErrorIf(flags.NArg() > 0, "unexpected argument %q", flags.Arg(0))
	if err = errors.Join(err, check()); err != nil {
		fmt.Fprintf(errOut, "%s: %v\n", flags.Name(), err)
		return &usageError{err}
	}
	return nil
}

// EtcdVars declares the flags that name a group.
func EtcdVars(f *flag.FlagSet, etcd, group *string) {
	f.StringVar(etcd, "etcd", "", "`host:port` of etcd")
	f.StringVar(group, "group", "", "group `name`")
}
