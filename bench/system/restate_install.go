package system

import (
	"context"
	"errors"
	"fmt"
	"io"
	"os"
	"os/exec"
	"path/filepath"
)

// RestateVersion is the version of the Restate server. go.mod has that of its SDK.
const RestateVersion = "1.7.12"

// ErrNoRestate means that [InstallRestate] has not run.
var ErrNoRestate = errors.New("the Restate server is not installed; run make bench NAME=peers")

// restateDir returns the directory of Restate's programs, in the user's cache.
func restateDir() (string, error) {
	cache, err := os.UserCacheDir()
	return filepath.Join(cache, "understudy", "restate-"+RestateVersion), err
}

// FindRestate returns the paths of the Restate server, and of the service in ../restate.
func FindRestate() (server, service string, err error) {
	dir, err := restateDir()
	if err != nil {
		return "", "", errors.Join(ErrNoRestate, err)
	}
	// npm installs one package for the platform, such as restate-server-linux-x64.
	servers, err := filepath.Glob(filepath.Join(dir, "node_modules/@restatedev/restate-server-*/bin/restate-server"))
	if err != nil || len(servers) == 0 {
		return "", "", errors.Join(ErrNoRestate, err)
	}
	return servers[0], filepath.Join(dir, "service"), nil
}

// InstallRestate downloads the server with npm unless it is in the cache, and builds the service.
// The working directory must be within this module.
func InstallRestate(ctx context.Context, progress io.Writer) error {
	run := func(name string, args ...string) error {
		cmd := exec.CommandContext(ctx, name, args...)
		cmd.Stdout = progress
		cmd.Stderr = progress
		if err := cmd.Run(); err != nil {
			return fmt.Errorf("install Restate: %v: %w", cmd, err)
		}
		return nil
	}
	dir, err := restateDir()
	if err != nil {
		return err
	}
	if _, _, err := FindRestate(); err != nil {
		partial := dir + ".partial" // an interrupted download must not count as installed
		err := run("npm", "install", "--prefix", partial, "--ignore-scripts", "--no-audit", "--no-fund",
			"@restatedev/restate-server@"+RestateVersion)
		if err != nil {
			return err
		}
		if err := errors.Join(os.RemoveAll(dir), os.Rename(partial, dir)); err != nil {
			return err
		}
	}
	_, service, err := FindRestate()
	if err != nil {
		return err
	}
	return run("go", "build", "-buildvcs=false", "-o", service, "github.com/understudy-rpc/understudy/bench/restate")
}
