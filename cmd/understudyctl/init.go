package main

import (
	"cmp"
	"errors"
	"fmt"
	"os/exec"
	"path/filepath"
	"runtime"
	"runtime/debug"
	"strings"

	"github.com/spf13/cobra"

	"github.com/understudy-rpc/understudy/cmd/understudyctl/internal/scaffold"
)

const nextSteps = `wrote the service %s; to run it:
  cd %s
  go run . -dev
`

func newInit() *cobra.Command {
	var path, checkout string
	cmd := &cobra.Command{
		Use:   "init DIR",
		Short: "Write the Go module of a new service",
		Long: `init writes a Go module to DIR, which must be new or empty, and runs go mod tidy there. The module has
a .proto file and its generated code, handlers with a table and a live read, a main function, tests and
a Dockerfile. The service is named after DIR.

If understudyctl is from a release, the module requires that version of Understudy. If it was built in
a checkout, the module's replace directives point to that checkout. A relative path in --checkout
stays relative, so the two directories can move together.`,
		Example: `  understudyctl init greeter
  understudyctl init billing --module example.com/shop/billing`,
		Args: usage(cobra.ExactArgs(1)),
		RunE: func(cmd *cobra.Command, args []string) error {
			m, err := planModule(args[0], path, checkout)
			if err != nil {
				return usageError{err}
			}
			dir := filepath.Clean(args[0])
			if err := m.Write(dir); err != nil {
				return err
			}
			tidy := exec.CommandContext(cmd.Context(), "go", "mod", "tidy")
			tidy.Dir = dir
			tidy.Stderr = cmd.ErrOrStderr()
			if err := tidy.Run(); err != nil {
				return fmt.Errorf("wrote %s, but go mod tidy failed: %w; run it again in that directory", dir, err)
			}
			fmt.Fprintf(cmd.OutOrStdout(), nextSteps, m.Service, scaffold.Quote(dir))
			return nil
		},
	}
	cmd.Flags().StringVar(&path, "module", "", "the module's `path` (default: example.com/ and the service's name)")
	cmd.Flags().StringVar(&checkout, "checkout", "",
		"use the checkout of Understudy in this `directory` (default: the source of this command)")
	return cmd
}

// planModule describes the module in dir. path and checkout are the flags, and may be empty.
func planModule(dir, path, checkout string) (m scaffold.Module, err error) {
	if dir, err = filepath.Abs(dir); err != nil {
		return m, err
	}
	if m.Service, err = scaffold.ServiceName(dir); err != nil {
		return m, err
	}
	m.Path = cmp.Or(path, "example.com/"+m.Service)
	if checkout == "" {
		info, _ := debug.ReadBuildInfo()
		m.Version = releaseOf(version, info)
		if m.Version != "" {
			return m, nil
		}
		_, file, _, _ := runtime.Caller(0)
		if !filepath.IsAbs(file) { // built with -trimpath
			return m, errors.New("this command is from no release, and does not know its source; set --checkout")
		}
		checkout = filepath.Join(file, "../../..")
	}
	m.Version = scaffold.NoVersion
	m.Checkout = checkout
	return m, nil
}

// releaseOf returns the release from which a binary was built, or "" if it is from a checkout.
// linked is the value of [version], and info may be nil.
//
// The main module's version does not decide this, because the go command derives one from git for a
// build in a checkout.
func releaseOf(linked string, info *debug.BuildInfo) string {
	if linked != "" {
		return "v" + strings.TrimPrefix(linked, "v")
	}
	if info == nil {
		return ""
	}
	for _, dep := range info.Deps {
		if dep.Path == scaffold.RootModule && dep.Replace == nil && strings.HasPrefix(dep.Version, "v") {
			return dep.Version
		}
	}
	return ""
}
