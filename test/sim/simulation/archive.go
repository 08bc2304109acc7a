package simulation

import (
	"bytes"
	"cmp"
	"context"
	"errors"
	"fmt"
	"io"
	"slices"
	"sync"
	"testing"
	"time"

	"filippo.io/age"

	snapshotfile "github.com/understudy-rpc/understudy/internal/snapshot"
	"github.com/understudy-rpc/understudy/internal/testutil/fakedisk"
	"github.com/understudy-rpc/understudy/journal"
	"github.com/understudy-rpc/understudy/journal/archive"
)

// Archive makes the replicas upload their log to a bucket that fails. The primary saves its state
// at some points, and CheckArchive restores the same points from the bucket.
type Archive struct {
	// The options of package archive.
	Interval, BaseInterval, Retention time.Duration
	Buffer                            int
	// AuditInterval is 0 for the default, which is longer than a run. The status is then not
	// watched.
	AuditInterval time.Duration `json:",omitempty"`

	Deletions []BucketDeletion `json:",omitempty"`
	// IdleDeletion is the kind of a deletion that follows the last call, or is empty.
	IdleDeletion string `json:",omitempty"`
	// KeyChanges are the times from which a starting process encrypts to a new key. The processes
	// that start before the first have a key only if Encrypted is set.
	KeyChanges []time.Duration `json:",omitempty"`
	Encrypted  bool            `json:",omitempty"`

	Faults   []BucketFault
	SampleAt []time.Duration // the shards take turns; each group is also sampled at the end
}

const (
	smallBuffer = 32 << 10 // overflows in a short outage of the bucket
	largeBuffer = 32 << 20

	// archiveTimeout bounds the time from the last fault until the last entry can be restored.
	archiveTimeout = time.Minute
)

// drawArchive gives each plan with disks an archive.
func (p *Plan) drawArchive() {
	if p.Disks == journal.InMemory {
		return
	}

	d := newRNG(p.Seed, 7000)
	a := &Archive{
		Interval:     oneOf[time.Duration](d, 53, 101, 211, 503) * time.Millisecond,
		BaseInterval: oneOf(d, 100*time.Millisecond, time.Second, time.Hour),
		Retention:    oneOf(d, 0, 0, d.between(time.Second, 5*time.Second)),
		Buffer:       oneOf(d, smallBuffer, largeBuffer, largeBuffer),
		SampleAt:     []time.Duration{d.between(0, p.Load/2), d.between(p.Load/2, p.Load)},
	}

	end := p.Load
	if p.Upgrade != nil || p.Disaster != nil { // they follow the workload
		end += 8 * time.Second
		a.SampleAt = append(a.SampleAt, d.between(p.Load, end))
	}

	for range d.IntN(5) {
		f := BucketFault{
			At: d.between(0, end), For: d.between(100*time.Millisecond, 3*time.Second),
			Kind:     oneOf(d, bucketSlow, bucketHangs, bucketGone, bucketAmbiguous),
			Replicas: oneOf(d, -1, -1, d.IntN(1<<p.Replicas)),
		}
		if len(p.Faults) > 0 && d.percent(50) { // the bucket is behind when the group fails
			f.At = max(0, oneOf(d, p.Faults...).At-d.between(0, f.For))
		}
		a.Faults = append(a.Faults, f)
	}
	a.drawAudits(newRNG(p.Seed, 7003), end)
	p.Archive = a
}

// drawAudits draws the changes that only an audit can find.
func (a *Archive) drawAudits(d rng, end time.Duration) {
	a.AuditInterval = d.between(2*time.Second, 3*time.Second)
	if d.percent(35) {
		a.Deletions = []BucketDeletion{{At: d.between(0, end), Kind: oneOf(d, deletionKinds...)}}
	}
	if d.percent(25) {
		a.IdleDeletion = oneOf(d, deletionKinds...)
	}

	if d.percent(40) {
		a.Encrypted = d.percent(70)
		for range 1 + d.IntN(2) {
			a.KeyChanges = append(a.KeyChanges, d.between(0, end/2))
		}
	}
}

// ArchiveRecord is what a run with an Archive leaves for CheckArchive.
type ArchiveRecord struct {
	bucket     *bucket
	keys       []age.Identity
	points     []point
	gaps       []string // see checkStart
	violations []string // that were found during the run
}

// point is a state that a primary has saved.
type point struct {
	group    string
	groupID  uint64
	entry    uint64
	time     int64 // of the entry, in microseconds; another history has another one
	isStable bool
	isFinal  bool
	file     []byte // a snapshot file without a log
}

func (p point) String() string {
	return fmt.Sprintf("entry %d of %s (%016x)", p.entry, p.group, p.groupID)
}

// exportOptions selects p. It ignores later moves, because each shard is checked alone.
func (p point) exportOptions() archive.ExportOptions {
	return archive.ExportOptions{To: archive.Point{Before: p.entry + 1}, IgnoreMoves: true}
}

// isLastOf reports whether an exported file ends at p, and not in another history.
func (p point) isLastOf(e archive.Exported) bool {
	return e.Last.Entry == p.entry && max(0, e.Last.Time.UnixMicro()) == p.time
}

// archiveRun is the running part of an Archive. All shards share it.
type archiveRun struct {
	bucket    *bucket
	keys      []*age.X25519Identity // one more than the plan has KeyChanges; nil for no encryption
	deletions []*time.Timer         // only the goroutine of the run uses them

	mu         sync.Mutex                 // guards the fields below
	began      time.Time                  // of the workload, or zero
	faults     []BucketFault              // nil before the workload
	isHealed   bool                       // the faults have been ended early
	journals   map[string]*archiveProcess // of each host's latest process
	points     []point
	gaps       []string // see checkStart
	violations []string
}

func newArchiveRun(t testing.TB, p Plan) *archiveRun {
	a := &archiveRun{
		bucket:   &bucket{random: newRNG(p.Seed, 7001), objects: map[string][]byte{}},
		journals: map[string]*archiveProcess{},
		keys:     make([]*age.X25519Identity, len(p.Archive.KeyChanges)+1),
	}
	for i := range a.keys {
		if i == 0 && !p.Archive.Encrypted {
			continue
		}
		key, err := age.GenerateX25519Identity() //nolint:staticcheck // a post-quantum key would slow down the run
		if err != nil {
			t.Fatal(err)
		}
		a.keys[i] = key
	}
	return a
}

// currentKey returns the key of a process that starts now, or nil.
func (a *archiveRun) currentKey(changes []time.Duration) *age.X25519Identity {
	a.mu.Lock()
	defer a.mu.Unlock()
	n := 0
	for _, at := range changes {
		if !a.began.IsZero() && time.Since(a.began) >= at {
			n++
		}
	}
	return a.keys[n]
}

// setFaults starts the faults. Their times are relative to now.
func (a *archiveRun) setFaults(faults []BucketFault) {
	a.mu.Lock()
	defer a.mu.Unlock()
	a.began = time.Now()
	a.faults = faults
}

func (a *archiveRun) heal() {
	a.mu.Lock()
	defer a.mu.Unlock()
	a.isHealed = true
}

// hasFaultWithin reports whether a fault may have affected a request of p within the last period.
func (a *archiveRun) hasFaultWithin(period time.Duration, p *archiveProcess) bool {
	a.mu.Lock()
	defer a.mu.Unlock()
	now := time.Since(a.began)
	return slices.ContainsFunc(a.faults, func(f BucketFault) bool {
		return f.affects(hostIndex(p.host)) && f.At <= now && now-period < f.At+f.For+maxBucketLatency
	})
}

// processesOf returns the latest process of each replica of g.
func (a *archiveRun) processesOf(g *run) (all []*archiveProcess) {
	a.mu.Lock()
	defer a.mu.Unlock()
	for i := range g.plan.Replicas {
		if p := a.journals[g.replicaHost(i)]; p != nil {
			all = append(all, p)
		}
	}
	return all
}

// primaryOf returns the primary of g if it has a lease, or nil.
func (a *archiveRun) primaryOf(g *run) *archiveProcess {
	for _, p := range a.processesOf(g) {
		if role := p.currentState().role; role.Primary && role.Ready {
			return p
		}
	}
	return nil
}

func (a *archiveRun) addGap(gap string) {
	a.mu.Lock()
	defer a.mu.Unlock()
	a.gaps = append(a.gaps, gap)
}

func (a *archiveRun) failf(format string, args ...any) {
	a.mu.Lock()
	defer a.mu.Unlock()
	a.violations = append(a.violations, "archive: "+fmt.Sprintf(format, args...))
}

// fault returns the kind of the fault that affects a replica now, or "".
func (a *archiveRun) fault(replica int) (kind string, remaining time.Duration) {
	a.mu.Lock()
	defer a.mu.Unlock()
	if a.isHealed {
		return "", 0
	}

	now := time.Since(a.began)
	for _, f := range a.faults {
		if f.affects(replica) && f.At <= now && now < f.At+f.For {
			return f.Kind, f.At + f.For - now
		}
	}
	return "", 0
}

func (a *archiveRun) record() *ArchiveRecord {
	a.mu.Lock()
	defer a.mu.Unlock()
	rec := &ArchiveRecord{bucket: a.bucket.clone(), points: slices.Clone(a.points), gaps: slices.Clone(a.gaps),
		violations: slices.Clone(a.violations)}
	for _, key := range a.keys {
		if key != nil {
			rec.keys = append(rec.keys, key)
		}
	}
	return rec
}

// withArchive wraps the journal of a starting process, if the run has an archive.
func (r *run) withArchive(host string, j *fakedisk.Journal) journal.Journal {
	if r.archive == nil {
		return j
	}

	config := r.plan.Archive
	p := &archiveProcess{host: host, group: r.groupOf(host), hasCrashed: j.HasCrashed}
	opts := []archive.Option{archive.WithInterval(config.Interval), archive.WithBuffer(config.Buffer),
		archive.WithBaseInterval(config.BaseInterval), archive.WithRetention(config.Retention)}
	if config.AuditInterval > 0 {
		opts = append(opts, archive.WithAuditInterval(config.AuditInterval))
	}
	if key := r.archive.currentKey(config.KeyChanges); key != nil {
		opts = append(opts, archive.WithRecipients(key.Recipient()))
		p.keys = []age.Identity{key}
	}

	contents, err := j.Load()
	if err == nil {
		p.state.origin = lastEntryOf(contents.Checkpoint)
		p.Journal, err = archive.Wrap(j, &bucketClient{r: r, process: p}, opts...)
	}
	if err != nil {
		r.t.Fatalf("%s: %v", host, err)
	}

	r.archive.mu.Lock()
	defer r.archive.mu.Unlock()
	r.archive.journals[host] = p
	return p
}

// archiveCloser returns a function that makes the last upload of replica i's current process.
func (r *run) archiveCloser(i int) func() {
	a := cmp.Or(r.root, r).archive
	if a == nil {
		return func() {}
	}

	a.mu.Lock()
	defer a.mu.Unlock()
	j := a.journals[r.replicaHost(i)]
	return func() { _ = j.Close() } // fails if the process has crashed
}

// startArchive starts the faults of the bucket, and the sampling.
func (r *run) startArchive() {
	r.archive.setFaults(r.plan.Archive.Faults)
	for i, at := range r.plan.Archive.SampleAt {
		r.group.Go(func() { r.samplePoint(r.groups[i%len(r.groups)], at) })
	}

	for _, deletion := range r.plan.Archive.Deletions {
		timer := time.AfterFunc(deletion.At, func() { r.deleteObjects(deletion.Kind) })
		r.archive.deletions = append(r.archive.deletions, timer)
	}
	if r.plan.Archive.AuditInterval > 0 {
		for _, g := range r.groups {
			r.group.Go(func() { r.watchAudits(g) })
		}
	}
}

func (r *run) deleteObjects(kind string) {
	for _, name := range r.archive.bucket.lose(kind) {
		r.trace("bucket loses %s", withoutRandomSuffix(name))
		r.coverage.add(bucketLostObject, 1)
	}
}

// samplePoint records the first state that a primary of g saves after the delay.
func (r *run) samplePoint(g *run, delay time.Duration) {
	for {
		select {
		case <-r.ctx.Done():
			return
		case <-time.After(delay):
		}
		if p, err := r.savePoint(g); err == nil {
			r.archive.addPoint(p)
			return
		}
		delay = 200 * time.Millisecond
	}
}

// savePoint returns the current state of g's primary.
func (r *run) savePoint(g *run) (point, error) {
	file, err := g.trySaveSnapshot(r.ctx)
	if err != nil {
		return point{}, err
	}
	opened, err := snapshotfile.Open(sectionOf(file))
	if err != nil {
		return point{}, err
	}

	h := opened.CheckpointHeader
	p := point{group: g.cluster.Group(), groupID: opened.Header.GetGroupId(), entry: h.GetExecuted(),
		time: h.GetLastTime(), isStable: h.GetStable() == h.GetExecuted(), file: file}
	r.trace("sample %v", p)
	return p, nil
}

func (a *archiveRun) addPoint(p point) {
	a.mu.Lock()
	defer a.mu.Unlock()
	a.points = append(a.points, p)
}

func sectionOf(file []byte) *io.SectionReader {
	return io.NewSectionReader(bytes.NewReader(file), 0, int64(len(file)))
}

// finishArchive repairs the bucket, and waits until it has the final state of each group. The
// groups are idle, so the uploader cannot rely on further entries or checkpoints.
func (r *run) finishArchive() {
	r.archive.heal()
	for _, timer := range r.archive.deletions {
		timer.Stop()
	}

	if kind := r.plan.Archive.IdleDeletion; kind != "" {
		time.Sleep(2 * r.plan.Archive.Interval) // the uploads end
		r.deleteObjects(kind)
	}
	for _, g := range r.groups {
		r.awaitRestorable(g)
	}
}

// awaitRestorable waits until the bucket has a state that g has saved after the last fault, and
// records that as the final point. A late timer can add an entry before the uploader has ended a
// gap, so an attempt that fails is repeated with the current state.
func (r *run) awaitRestorable(g *run) {
	const attempts = 6
	var final point
	var err error
	for range attempts {
		r.retry("save the final state", func(context.Context) (err error) {
			final, err = r.savePoint(g)
			return err
		})

		for until := r.elapsed() + archiveTimeout/attempts; r.elapsed() < until; {
			if err = r.tryExport(g, final); err == nil {
				final.isFinal = true
				r.archive.addPoint(final)
				return
			}
			time.Sleep(r.plan.Archive.Interval)
		}
		r.archive.addPoint(final)
	}
	r.t.Fatalf("archive: the final %v did not become restorable: %v", final, err)
}

// tryExport returns an error unless the latest timeline of g has p, for the key of its primary.
func (r *run) tryExport(g *run, p point) error {
	primary := r.archive.primaryOf(g)
	if primary == nil {
		return errors.New("the group has no primary")
	}
	latest, err := r.latestTimeline(p.group, p.groupID)
	if err != nil {
		return err
	}

	reader := &archive.Reader{Store: r.archive.bucket, Identities: primary.keys}
	exported, err := reader.Export(r.ctx, io.Discard, latest, p.exportOptions())
	if err == nil && !p.isLastOf(exported) {
		return errors.New("the latest timeline has another history")
	}
	return err
}
