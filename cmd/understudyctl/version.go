package main

import (
	"cmp"
	"fmt"
	"runtime"
	"runtime/debug"

	"github.com/spf13/cobra"

	"github.com/understudy-rpc/understudy/internal/wire"
)

// version is set by the linker for the binaries of a release. Those are built in a checkout, so
// their build information does not identify it.
var version string

func newVersion() *cobra.Command {
	return &cobra.Command{
		Use:   "version",
		Short: "Print the version of this command and its newest protocol",
		Args:  usage(cobra.NoArgs),
		Run: func(cmd *cobra.Command, _ []string) {
			built := "(devel)"
			info, ok := debug.ReadBuildInfo()
			if ok {
				built = cmp.Or(releaseOf(version, info), info.Main.Version, built)
			}
			fmt.Fprintf(cmd.OutOrStdout(), "understudyctl %s, protocol %d, %s %s/%s\n", built, wire.Protocol,
				runtime.Version(), runtime.GOOS, runtime.GOARCH)
		},
	}
}
