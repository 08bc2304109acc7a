package main

import (
	"context"
	"errors"
	"fmt"
	"os"

	"github.com/spf13/cobra"
	"golang.org/x/sync/errgroup"
)

// startEtcd starts an etcd server on addr with its data in dir, and returns its actual address. It
// is nil in a build with the tag noetcd.
var startEtcd func(ctx context.Context, addr, dir string) (endpoint string, stop func(), err error)

func newDev(flags *globalFlags) *cobra.Command {
	// browse lets the status page show the rows of tables. isDev tells it that etcd starts empty,
	// so it does not advise a restore for a group that is missing.
	page := &pageFlags{browse: true, isDev: true}
	var port uint16
	cmd := &cobra.Command{
		Use:   "dev [-- COMMAND...]",
		Short: "Run etcd, the status page and three replicas for development",
		Long: `dev runs an embedded etcd on the loopback address in --etcd, and the status page, until interrupted.
It then deletes etcd's data. The build tag noetcd omits the etcd server.

It also runs COMMAND three times, as the replicas a, b and c. COMMAND must call server.Main or
server.ParseFlags, because dev configures it through the environment. dev prints each replica's role
and process ID, and restarts a replica that exits.

Without COMMAND, start replicas yourself: with the flags -dev and -etcd, or with
replica.WithDevelopment. For one process without replication, go run . -dev needs no etcd.`,
		Example: `  understudyctl dev -- go run .`,
		Args:    cobra.ArbitraryArgs,
		RunE: func(cmd *cobra.Command, command []string) error {
			// The embedded etcd is one server without TLS or users, so it must stay on loopback.
			// namespace is the flag --kubernetes, which would select another store.
			if len(flags.etcd) != 1 || !isLoopback(flags.etcd[0]) || flags.etcdTLSDir != "" || flags.user != "" ||
				flags.namespace != "" {
				return usageError{errors.New("dev requires one loopback address in --etcd, and no etcd credentials")}
			}
			if len(command) > 0 && flags.tlsDir != "" {
				return usageError{errors.New("dev runs its replicas without TLS; remove --tls and UNDERSTUDY_TLS")}
			}
			if startEtcd == nil {
				return errors.New("this binary was built with the tag noetcd")
			}

			// Start etcd, and then run the status page and the replicas until one of them fails.
			dir, err := os.MkdirTemp("", "understudy-dev-")
			if err != nil {
				return err
			}
			defer os.RemoveAll(dir)
			endpoint, stop, err := startEtcd(cmd.Context(), flags.etcd[0], dir)
			if err != nil {
				return fmt.Errorf("start etcd (see --etcd): %w", err)
			}
			defer stop()
			// The status page connects through flags, so give it the address on which etcd listens.
			flags.etcd = []string{endpoint}
			fmt.Fprintln(cmd.OutOrStdout(), "etcd:", endpoint)
			lis, err := page.open(cmd)
			if err != nil {
				return err
			}
			defer lis.Close()
			running, ctx := errgroup.WithContext(cmd.Context())
			// nil is the list of groups to show, and means all.
			running.Go(func() error { return page.serve(ctx, cmd, flags, lis, nil) })
			if len(command) > 0 {
				// The supervisor starts the three replicas, and restarts one that exits.
				s := &supervisor{command: command, out: cmd.OutOrStdout(), logs: cmd.ErrOrStderr()}
				running.Go(func() error { return s.run(ctx, endpoint, flags.prefix, int(port)) })
			}
			return running.Wait()
		},
	}
	page.register(cmd)
	cmd.Flags().Uint16Var(&port, "port", 7381, "the first of the replicas' three client ports; 0 selects free ones")
	return cmd
}
