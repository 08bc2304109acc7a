package main

import (
	"context"
	"errors"
	"fmt"
	"io"
	"os"
	"slices"
	"strings"
	"sync"
	"time"

	"filippo.io/age"
	"github.com/spf13/cobra"

	"github.com/understudy-rpc/understudy/internal/timetext"
	"github.com/understudy-rpc/understudy/internal/usertext"
	"github.com/understudy-rpc/understudy/journal/archive"
	"github.com/understudy-rpc/understudy/journal/archive/s3"
)

// archiveHelp ends the help of the commands that read an archive.
const archiveHelp = `ARCHIVE is the location in the service's -archive flag: s3://BUCKET/PREFIX or a directory. Credentials
come from the standard AWS sources. Reading an archive needs neither etcd nor a running group. Its
timeout defaults to one hour, and it prints its progress to the standard error every 2 s.`

// archiveFlags holds the flags of the commands that read an archive.
type archiveFlags struct {
	identityFile string
	timeline     string
}

func (a *archiveFlags) register(cmd *cobra.Command) {
	cmd.Flags().StringVar(&a.identityFile, "identity", "", "`file` with the age keys that decrypt the archive")
	cmd.Flags().StringVar(&a.timeline, "timeline", "", "read only the timeline with this `name`; snapshot save "+
		"also needs it if a superseded timeline has entries that are later than the start of its successor")
}

// isArchive reports whether location is a URL or an existing directory.
func isArchive(location string) bool {
	if strings.Contains(location, "://") {
		return true
	}
	info, err := os.Stat(location)
	return err == nil && info.IsDir() && location != stdio
}

// withReader opens the archive at location, and calls use. The timeout defaults to transferTimeout.
func (a *archiveFlags) withReader(
	cmd *cobra.Command, location string, use func(context.Context, *archive.Reader) error,
) error {
	if !isArchive(location) {
		return usageError{fmt.Errorf("%s is neither a directory nor a URL such as s3://BUCKET/PREFIX", location)}
	}
	store, err := s3.Open(location)
	if err != nil {
		return usageError{err}
	}
	identities, err := a.readIdentities()
	if err != nil {
		return usageError{fmt.Errorf("--identity: %w", err)}
	}

	timeout := transferTimeout
	if cmd.Flags().Changed("timeout") {
		timeout, _ = cmd.Flags().GetDuration("timeout") // the root command declares it
	}
	ctx, cancel := context.WithTimeout(cmd.Context(), timeout)
	defer cancel()

	err = use(ctx, &archive.Reader{Store: store, Identities: identities, Progress: printProgress(cmd.ErrOrStderr())})
	return withArchiveRemedy(err)
}

func (a *archiveFlags) readIdentities() ([]age.Identity, error) {
	if a.identityFile == "" {
		return nil, nil
	}
	return usertext.ReadAgeKeys(a.identityFile, age.ParseIdentities)
}

// withArchiveRemedy adds the flag or the command that resolves an error of package archive.
func withArchiveRemedy(err error) error {
	var remedy string
	switch {
	case errors.Is(err, archive.ErrEncrypted):
		remedy = "pass the file with the private key to --identity"
	case errors.Is(err, archive.ErrAmbiguous):
		remedy = "pass one to --timeline, as log and snapshot status print it"
	case errors.Is(err, archive.ErrSlotsMoved):
		remedy = "pass --ignore-moves if the file is only for a replay"
	case errors.Is(err, archive.ErrNotArchived), isDamage(err):
		remedy = "understudyctl snapshot status ARCHIVE prints the restorable ranges"
	case errors.Is(err, context.DeadlineExceeded):
		remedy = "raise --timeout"
	default:
		return err
	}
	return fmt.Errorf("%w; %s", err, remedy)
}

// isDamage reports whether err concerns one object, so that the others may still be readable.
func isDamage(err error) bool {
	return errors.Is(err, archive.ErrDamaged) || errors.Is(err, archive.ErrMissing)
}

var errEmptyArchive = errors.New("the archive is empty; pass the location in the service's -archive flag")

// timelines returns those of the group's timelines that --timeline allows, oldest first. It fails
// if there is none, so that a misspelled name does not look like a group without calls.
func (a *archiveFlags) timelines(ctx context.Context, r *archive.Reader, group string) ([]archive.Timeline, error) {
	groups, err := r.Groups(ctx)
	if err != nil {
		return nil, err
	}
	if len(groups) == 0 {
		return nil, errEmptyArchive
	}
	if !slices.Contains(groups, group) {
		return nil, fmt.Errorf("the archive has no group %q; name one of %s", group, strings.Join(groups, ", "))
	}

	all, err := r.Timelines(ctx, group)
	if err != nil {
		return nil, err
	}
	if len(all) == 0 {
		return nil, fmt.Errorf("the archive has no timeline of %s; check the group with understudyctl status", group)
	}
	all = slices.DeleteFunc(all, a.excludes)
	if len(all) == 0 {
		return nil, fmt.Errorf("%s has no timeline %q; understudyctl snapshot status lists them", group, a.timeline)
	}
	return all, nil
}

// excludes reports whether --timeline names another timeline than t.
func (a *archiveFlags) excludes(t archive.Timeline) bool {
	return a.timeline != "" && t.Name != a.timeline
}

// describeGap describes the end of a superseded timeline.
func describeGap(t archive.Timeline) string {
	if t.Overlaps {
		return fmt.Sprintf("timeline %s ends at %s, after the start of the next one; the group was rolled back, "+
			"or a copy of it has written one of them", t.Name, describePosition(t.Last))
	}
	return fmt.Sprintf("timeline %s ends at %s, and a gap or a rollback separates it from the next one",
		t.Name, describePosition(t.Last))
}

func describePosition(p archive.Position) string {
	if p.Time.IsZero() {
		return fmt.Sprintf("entry %d", p.Entry)
	}
	return fmt.Sprintf("entry %d (%s)", p.Entry, timetext.Format(p.Time))
}

// progressInterval is the time before the first line of progress, and between two lines.
const progressInterval = 2 * time.Second

// printProgress returns a function that writes a reader's progress to w. It writes whole lines,
// because they are interleaved with the output of log, and must be readable in the log of a job.
func printProgress(w io.Writer) func(archive.Progress) {
	var mu sync.Mutex // guards last and w
	last := time.Now()
	return func(p archive.Progress) {
		mu.Lock()
		defer mu.Unlock()
		if time.Since(last) < progressInterval {
			return
		}

		last = time.Now()
		fmt.Fprintf(w, "read %d of %d objects, %s\n", p.Objects, p.TotalObjects, formatBytes(uint64(p.Bytes)))
	}
}
