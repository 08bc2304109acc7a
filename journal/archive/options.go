package archive

import (
	"errors"
	"fmt"
	"io"
	"slices"
	"time"

	"filippo.io/age"

	pb "github.com/understudy-rpc/understudy/proto/understudy/v1"
)

// An Option configures [Wrap]. Give all replicas of a group the same options.
type Option func(*config)

type config struct {
	interval      time.Duration
	baseInterval  time.Duration
	auditInterval time.Duration
	retention     time.Duration
	buffer        int
	recipients    []age.Recipient
	fingerprint   string // of the recipients
}

const defaultAuditInterval = 3 * time.Minute

// WithInterval sets how often the primary uploads its new entries. The default is one second. An
// idle group uploads nothing.
func WithInterval(d time.Duration) Option { return func(c *config) { c.interval = d } }

// WithBaseInterval sets how often an active group uploads the journal's checkpoint as a base. The
// default is six hours. A long log, a new release and a promotion also make a base due.
// The interval bounds the log that a restore must replay.
func WithBaseInterval(d time.Duration) Option { return func(c *config) { c.baseInterval = d } }

// WithAuditInterval sets how often the primary checks that the store has a base and a log that lead
// to its state, for the current recipients. The default is three minutes, also in an idle group.
// An audit lists the names of the objects since the latest base, and downloads nothing. If it
// fails, the primary reports that in its status, and uploads a base.
func WithAuditInterval(d time.Duration) Option { return func(c *config) { c.auditInterval = d } }

// WithRetention makes the primary delete the objects that no restore to the last d needs. The
// period ends at the newest entry, so nothing expires while the group is idle. Earlier timelines
// are never deleted. The default, 0, keeps everything. The primary must be allowed to read objects,
// because it checks a base before it deletes the older ones.
func WithRetention(d time.Duration) Option { return func(c *config) { c.retention = d } }

// WithBuffer sets how many bytes of the newest log each replica keeps in memory, in addition to
// replica.WithMemoryLimit. The default is 32 MiB. It should hold several of the largest requests.
// If it overflows while the store is slow or unavailable, the archive gets a gap.
func WithBuffer(bytes int) Option { return func(c *config) { c.buffer = bytes } }

// WithRecipients encrypts each new object to the given public keys. A [Reader] then needs one of
// the private keys; the replicas need none. The names of the objects still reveal the group's name,
// order numbers, times and a fingerprint of the public keys. By default nothing is encrypted.
//
// After a change of the recipients the primary uploads a base, so that the new keys alone restore
// the later points. It compares recipients by their method String, which all of age's public keys
// have. It cannot detect a change between two recipients of a type without that method.
//
// The post-quantum keys that age-keygen 1.4.0 makes add 1,659 bytes to each object, and cannot be
// listed together with classic keys.
func WithRecipients(recipients ...age.Recipient) Option {
	return func(c *config) { c.recipients = append(c.recipients, recipients...) }
}

// newConfig applies opts to the defaults. Its error lists all invalid options.
func newConfig(opts []Option) (config, error) {
	c := config{interval: time.Second, baseInterval: 6 * time.Hour, auditInterval: defaultAuditInterval,
		buffer: 32 << 20}
	var errs []error
	check := func(ok bool, problem string) {
		if !ok {
			errs = append(errs, errors.New(problem))
		}
	}

	for i, o := range opts {
		check(o != nil, fmt.Sprintf("option %d is nil", i))
		if o != nil {
			o(&c)
		}
	}

	check(c.interval > 0, "WithInterval: the interval must be positive")
	check(c.baseInterval > 0, "WithBaseInterval: the interval must be positive")
	check(c.auditInterval > 0, "WithAuditInterval: the interval must be positive")
	check(c.retention >= 0, "WithRetention: the period must not be negative")
	check(c.buffer > 0, "WithBuffer: the size must be positive")

	// age refuses some combinations of recipients, which would fail every upload.
	if slices.Contains(c.recipients, nil) {
		errs = append(errs, errors.New("WithRecipients: a recipient is nil"))
	} else if err := writeObject(io.Discard, c.recipients, new(pb.ArchiveObject), nil); err != nil {
		errs = append(errs, fmt.Errorf("WithRecipients: %w", err))
	}
	c.fingerprint = fingerprintRecipients(c.recipients)
	return c, errors.Join(errs...)
}
