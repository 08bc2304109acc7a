package server

import (
	"context"
	"errors"
	"flag"
	"fmt"
	"os"
	"path/filepath"
	"time"

	"google.golang.org/grpc"

	"github.com/understudy-rpc/understudy/internal/durable"
	"github.com/understudy-rpc/understudy/internal/timetext"
	"github.com/understudy-rpc/understudy/journal/archive"
	"github.com/understudy-rpc/understudy/journal/archive/mirror"
	"github.com/understudy-rpc/understudy/replica"
	"github.com/understudy-rpc/understudy/server/internal/settings"
)

const exportUsage = `Usage: %s export -archive LOCATION -out FILE [-before ENTRY | -at TIME] [flags]

Executes the archive's log up to a point, by default the latest, and writes that state to a snapshot
file. understudyctl get, scan and snapshot restore accept the file. It performs no side effects, and
fails if an output differs from the primary's.

The file has production's data and the group's secret, unencrypted.

`

// exportCommand holds the flags of the command export. They have no environment variables.
type exportCommand struct {
	out, timeline string
	point         archive.Point
	ignoreMoves   bool
}

// declareExport declares the command's flags. It also accepts those of a replica, and ignores the
// ones that it does not need, so that it runs in a replica's environment.
func declareExport(flags *flag.FlagSet) *exportCommand {
	x := new(exportCommand)
	own := new(flag.FlagSet)
	settings.PathVar(own, &x.out, "out", "the snapshot `file` to write")
	own.Uint64Var(&x.point.Before, "before", 0, "save the state just before this `entry`")
	own.Func("at", "save the state at this `time`: 2026-03-01T14:00 or 14:00 in UTC, or a duration before now",
		func(text string) (err error) {
			x.point.Time, err = timetext.Parse(text, time.Now())
			return err
		})
	own.StringVar(&x.timeline, "timeline", "", "the timeline's `name`, if several have the point")
	own.BoolVar(&x.ignoreMoves, "ignore-moves", false,
		"allow a point of a shard before a move of its slots; do not restore such a file")
	settings.AddFlags(flags, own)

	flags.Usage = func() {
		shared := new(flag.FlagSet)
		new(Config).declare(shared)
		own.String("archive", "", "the archive's `location`: s3://BUCKET/PREFIX or a directory")
		for _, name := range []string{"archive-identity", "service", "shard"} {
			own.String(name, "", shared.Lookup(name).Usage)
		}

		fmt.Fprintf(flags.Output(), exportUsage, filepath.Base(os.Args[0]))
		own.SetOutput(flags.Output())
		own.PrintDefaults()
	}
	return x
}

// run performs the command export. It executes the archive's log with the registered handlers up to
// the chosen point, and writes the resulting state to a snapshot file.
func (x *exportCommand) run(
	ctx context.Context, c Config, kind replica.Kind, register func(grpc.ServiceRegistrar), o options,
) error {
	// The handlers need their callees to be connected, but a replay takes the results of their
	// calls from the log. The connections of dialOffline therefore reach no group.
	disconnect, err := c.connectCallees(&o, dialOffline)
	defer disconnect()
	o.problems.AddIf(err != nil, "%w", err)

	// source has the archive's store, and the options with which the replicas run the handlers.
	// Report all problems with the settings together.
	source, p := c.openSource(kind, o)
	p.AddIf(x.out == "", "no file is configured; set -out")
	p.AddIf(x.point.Before != 0 && !x.point.Time.IsZero(), "-before contradicts -at; remove either")
	if err := errors.Join(append(o.problems, p...)...); err != nil {
		return fmt.Errorf("export: %w:\n%w", errInvalidConfig, err)
	}
	if x.ignoreMoves {
		source.options = append(source.options, mirror.IgnoreMoves())
	}

	// WriteFile replaces the file atomically, so a failed export leaves an earlier one intact.
	var exported archive.Exported
	err = durable.WriteFile(x.out, func(file *os.File) (err error) {
		exported, err = mirror.Export(ctx, file, source.store, x.timeline, x.point, c.Service, kind, register,
			source.options...)
		return err
	})
	if err != nil {
		return withRemedy(err) // names the flag that resolves the error, if there is one
	}

	// o.banner is the command's standard output. The execution began at a checkpoint (Base).
	fmt.Fprintf(o.banner, "wrote %s with the state after entry %d (%s)\n", x.out, exported.Last.Entry,
		timetext.Format(exported.Last.Time))
	fmt.Fprintf(o.banner, "executed %d entries, of which %d had no checksum; a restore needs %v\n",
		exported.Last.Entry-exported.Base.Entry, exported.Unverified, exported.Release)

	// Warn if the last entry is much older than -at, because the archive may lack later ones.
	if warning := exported.DistanceWarning(x.point.Time); warning != "" {
		fmt.Fprintln(os.Stderr, warning)
	}
	return nil
}
