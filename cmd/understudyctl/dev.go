package main

import (
	"context"
	"errors"
	"fmt"
	"os"

	"github.com/spf13/cobra"
)

// startEtcd starts an etcd server on addr with its data in dir, and returns its actual address. It
// is nil in a build with the tag noetcd.
var startEtcd func(ctx context.Context, addr, dir string) (endpoint string, stop func(), err error)

func newDev(flags *globalFlags) *cobra.Command {
	page := &pageFlags{browse: true}
	cmd := &cobra.Command{
		Use:   "dev",
		Short: "Run a temporary etcd and the status page",
		Long: `dev runs an embedded etcd on the loopback address in --etcd, and the status page, until interrupted.
It then deletes etcd's data. Start replicas with replica.WithDevelopment to edit and restart a
service while its clients keep running.`,
		Args: usage(cobra.NoArgs),
		RunE: func(cmd *cobra.Command, _ []string) error {
			if len(flags.etcd) != 1 || !isLoopback(flags.etcd[0]) || flags.etcdTLS.isSet() || flags.user != "" ||
				flags.namespace != "" {
				return usageError{errors.New("dev requires one loopback address in --etcd, and no etcd credentials")}
			}
			if startEtcd == nil {
				return errors.New("this binary was built with the tag noetcd")
			}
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
			flags.etcd = []string{endpoint}
			fmt.Fprintln(cmd.OutOrStdout(), "etcd:", endpoint)
			return page.serve(cmd, flags, nil)
		},
	}
	page.register(cmd)
	return cmd
}
