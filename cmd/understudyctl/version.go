package main

import (
	"cmp"
	"fmt"
	"runtime"
	"runtime/debug"

	"github.com/spf13/cobra"

	"github.com/understudy-rpc/understudy/internal/wire"
)

func newVersion() *cobra.Command {
	return &cobra.Command{
		Use:   "version",
		Short: "Print the version of this command and its newest protocol",
		Args:  usage(cobra.NoArgs),
		Run: func(cmd *cobra.Command, _ []string) {
			version := "(devel)"
			if info, ok := debug.ReadBuildInfo(); ok {
				version = cmp.Or(info.Main.Version, version)
			}
			fmt.Fprintf(cmd.OutOrStdout(), "understudyctl %s, protocol %d, %s %s/%s\n", version, wire.Protocol,
				runtime.Version(), runtime.GOOS, runtime.GOARCH)
		},
	}
}
