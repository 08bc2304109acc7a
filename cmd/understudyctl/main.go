// Command understudyctl shows replicated groups to the people who run them, and hands over.
//
//	understudyctl status greeter --etcd etcd-1:2379,etcd-2:2379,etcd-3:2379
//
// It reads in etcd who belongs to a group, and asks the replicas themselves, on the port on which
// they speak to each other, for what only they know. Its exit code is 0 when it has done what it
// was asked for, 1 when it hasn't, 2 when the command line is wrong, and 3 when nobody leads the
// group.
package main

import (
	"context"
	"errors"
	"fmt"
	"io"
	"os"
	"os/signal"
	"strings"
	"syscall"

	"github.com/spf13/cobra"
	"github.com/spf13/pflag"
)

func main() {
	ctx, restore := signal.NotifyContext(context.Background(), os.Interrupt, syscall.SIGTERM)
	defer restore()
	os.Exit(run(ctx, os.Args[1:], os.Stdout, os.Stderr))
}

// The exit codes.
const (
	exitOK = iota
	exitFailed
	exitUsage
	exitNoPrimary
)

// usageError says that the command line is wrong.
type usageError struct{ error }

// errNobodyLeads says that there is nobody to be asked, or to answer calls.
var errNoPrimary = errors.New("nobody leads the group: calls wait, or fail")

// run runs one command, and returns its exit code.
func run(ctx context.Context, args []string, out, errOut io.Writer) int {
	root := newRoot()
	root.SetArgs(args)
	root.SetOut(out)
	root.SetErr(errOut)
	err := root.ExecuteContext(ctx)
	if err == nil {
		return exitOK
	}
	fmt.Fprintln(errOut, "understudyctl:", err)
	switch {
	case errors.As(err, new(usageError)):
		fmt.Fprintln(errOut, "understudyctl --help says how it is used")
		return exitUsage
	case errors.Is(err, errNoPrimary):
		return exitNoPrimary
	}
	return exitFailed
}

func newRoot() *cobra.Command {
	a := &globalFlags{}
	root := &cobra.Command{
		Use:   "understudyctl",
		Short: "Shows replicated groups, and hands over",
		Long: `understudyctl shows replicated groups, and hands over.

It reads in etcd who belongs to a group. What only the replicas know (what they have executed, their memory, their
troubles) it asks them, on the port on which they speak to each other. That port wants the certificate of a replica:
see --peers-cert. Without one, status and watch show what etcd knows, and say so; handover and new-group need it.

Each flag may be set in the environment: --peers-cert as UNDERSTUDYCTL_PEERS_CERT.

Exit codes: 0 done, 1 failed, 2 wrong command line, 3 nobody leads the group.`,
		SilenceErrors: true, SilenceUsage: true,
		PersistentPreRunE: func(cmd *cobra.Command, _ []string) error { return fromEnvironment(cmd.Flags()) },
		Args:              usage(cobra.NoArgs),
		RunE:              func(cmd *cobra.Command, _ []string) error { return cmd.Help() },
	}
	root.SetFlagErrorFunc(func(_ *cobra.Command, err error) error { return usageError{err} })
	a.register(root.PersistentFlags())
	root.AddCommand(newStatus(a), newWatch(a), newHandover(a), newReplaceGroup(a), newInspect(), newForceRecover(a), newRaiseLevel(a),
		newFinalizeUpgrade(a), newSkip(a), newPromote(a))
	return root
}

// usage makes what a check of arguments finds a wrong command line.
func usage(check cobra.PositionalArgs) cobra.PositionalArgs {
	return func(cmd *cobra.Command, args []string) error {
		if err := check(cmd, args); err != nil {
			return usageError{err}
		}
		return nil
	}
}

// fromEnvironment sets the flags that the command line doesn't.
func fromEnvironment(flags *pflag.FlagSet) (err error) {
	flags.VisitAll(func(f *pflag.Flag) {
		name := "UNDERSTUDYCTL_" + strings.ToUpper(strings.ReplaceAll(f.Name, "-", "_"))
		if value, ok := os.LookupEnv(name); ok && !f.Changed && err == nil {
			if setErr := flags.Set(f.Name, value); setErr != nil {
				err = usageError{fmt.Errorf("%s: %w", name, setErr)}
			}
		}
	})
	return err
}
