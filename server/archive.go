package server

import (
	"errors"
	"strings"

	"filippo.io/age"

	"github.com/understudy-rpc/understudy/journal"
	"github.com/understudy-rpc/understudy/journal/archive"
	"github.com/understudy-rpc/understudy/journal/disk"
	"github.com/understudy-rpc/understudy/server/internal/settings"
)

// WithArchive enables the setting -archive, with which the replicas continuously upload their log
// and their checkpoints. Pass Open of package journal/archive/s3, which accepts buckets and
// directories:
//
//	server.WithArchive(s3.Open)
//
// Without this option that setting is an error, and the program links no S3 client. Neither does it
// with [archive.OpenDir]. The option has no effect unless -archive is set. A setting of [Config]
// overrides the corresponding one of opts. See docs/operations/backup.md.
func WithArchive(open func(location string) (archive.Store, error), opts ...archive.Option) Option {
	return newOption(func(o *options) {
		o.openArchive = open
		o.archive = append(o.archive, opts...)
	})
}

// archiveConfig holds the arguments of archive.Wrap. store is nil if there is no archive.
type archiveConfig struct {
	store   archive.Store
	options []archive.Option
}

// parseArchive validates the archive's settings. It sends no request, because a replica must start
// while its bucket is down.
func (c Config) parseArchive(o options) (archiveConfig, error) {
	// Development mode refuses -archive, and must not open what may be the store of a real group.
	if c.Archive == "" || c.Dev {
		return archiveConfig{}, nil
	}

	var p settings.Problems
	opts := o.archive
	if c.ArchiveRetention != 0 {
		opts = append(opts, archive.WithRetention(c.ArchiveRetention))
	}
	if c.ArchiveRecipient != "" {
		lines := strings.NewReplacer(",", "\n", " ", "").Replace(c.ArchiveRecipient)
		//nolint:staticcheck // its replacement rejects the X25519 keys that many operators already have
		recipients, err := age.ParseRecipients(strings.NewReader(lines))
		// The error of age may quote the value, which could be the private key.
		p.AddIf(err != nil, "-archive-recipient is not a list of public keys; "+
			"use the output of age-keygen -y, which begins with age1")
		opts = append(opts, archive.WithRecipients(recipients...))
	}

	if o.openArchive == nil { // the program has not passed WithArchive
		return archiveConfig{}, errors.Join(append(p, errNoArchiveStore)...)
	}
	store, err := o.openArchive(c.Archive)
	p.AddIf(err != nil, "-archive: %w", err)

	// Only archive.Wrap validates the options. Give it an empty journal, because the real one must
	// not be opened until the whole configuration is known to be valid.
	if len(p) == 0 {
		_, err = archive.Wrap(new(emptyJournal), store, opts...)
		p.AddIf(err != nil, "WithArchive: %w", err)
	}
	return archiveConfig{store, opts}, errors.Join(p...)
}

// emptyJournal stores nothing, but claims the durability that archive.Wrap requires.
type emptyJournal struct{ journal.Memory }

func (*emptyJournal) Durability() journal.Durability { return journal.Sync }

var errNoArchiveStore = errors.New("-archive is set, but this program includes no store for it; " +
	"pass the option WithArchive(s3.Open), from package journal/archive/s3")

// openJournal opens the journal in dir, and adds the archive if there is one.
func openJournal(dir string, a archiveConfig) (journal.Journal, error) {
	j, err := disk.Open(dir, disk.Sync)
	if err != nil {
		return nil, err
	}
	if a.store == nil {
		return j, nil
	}

	archived, err := archive.Wrap(j, a.store, a.options...)
	if err != nil {
		return nil, errors.Join(err, j.Close())
	}
	return archived, nil
}
