package timers

import (
	"slices"
	"time"

	"google.golang.org/protobuf/proto"

	"github.com/understudy-rpc/understudy/internal/slot"
	"github.com/understudy-rpc/understudy/internal/tables"
	pb "github.com/understudy-rpc/understudy/proto/understudy/v1"
)

const (
	// maxDrift is how much the group's time may gain on the elapsed time between two samples of one
	// primary without having stepped. Samples are at most 100 ms apart, and the rates of the two
	// clocks may differ by a tenth.
	maxDrift = 25 * time.Millisecond
	// maxSteps bounds the history. A step has no age limit, because a lease has none.
	maxSteps = 256
)

// A Sample is what a primary knows at one time about its ability to write.
type Sample struct {
	At        time.Duration // the elapsed time
	NowUs     int64         // the group's time, which must not decrease between samples
	ContactAt time.Duration // the elapsed time until which it is known to have reached its backups
	Writable  bool          // it accepts writes, and may reply to them
	Paused    bool          // a handover or a snapshot delays all writes
	Last      uint64        // the last entry of its log
	Committed uint64        // the last entry that replies may depend on
	Blocked   slot.Set      // the slots that it does not own, or has locked for a move
}

// Outages finds a group's outages and steps in a series of samples. The primary takes the samples,
// and reports the result to its backups, so that a successor continues the series.
//
// It needs neither the cause of an outage nor entries of its own. The report also keeps a handover
// from ending a grace period. A length is known if the primary or an in-sync backup keeps running,
// and may be too long by a failure timeout.
//
// The zero value has no sample. Outages is not safe for concurrent use.
type Outages struct {
	sampleAt time.Duration // of the last sample
	sampleUs int64         // of the last sample; 0 if there is none

	upAt           time.Duration // when the group was last known to be able to write
	isDown         bool
	isStartUnknown bool // the current outage began before the first sample
	isNewEpoch     bool // the last sample is from an earlier epoch

	awaited   uint64        // an entry that must commit within the timeout
	awaitedAt time.Duration // when it was the last one

	history *pb.OutageHistory // shared with reports, so only the result of edit may be modified
}

// StartEpoch makes the time until the next sample an outage, however short it is.
func (o *Outages) StartEpoch() {
	o.isNewEpoch = true
	o.isDown = true
	o.isStartUnknown = o.isStartUnknown || o.sampleUs == 0
}

// Observe adds a sample. It tolerates delays of samples and commits up to timeout.
func (o *Outages) Observe(s *Sample, timeout time.Duration) {
	if o.sampleUs == 0 {
		o.sampleAt = s.At
		o.sampleUs = s.NowUs
		o.upAt = s.At
		o.awaitedAt = s.At
	}

	o.findStep(s)
	o.findOutage(s, timeout)
	o.findMoves(s)

	// Forget the outages whose longest possible grace period has passed.
	isOver := func(outage *Outage) bool { return outage.GetEndUs()+maxGracePeriod.Microseconds() < s.NowUs }
	if outages := o.history.GetOutages(); len(outages) > 0 && isOver(outages[0]) {
		h := o.edit()
		h.Outages = slices.DeleteFunc(h.Outages, isOver)
	}

	o.sampleAt = s.At
	o.sampleUs = s.NowUs
	o.isNewEpoch = false
}

// findStep records a step if the group's time has advanced by more than the elapsed time.
// A successor mistakes the latency of a heartbeat for a step, which only makes leases longer.
func (o *Outages) findStep(s *Sample) {
	tolerance := maxDrift
	if o.isNewEpoch { // any gain may be a difference between two wall clocks
		tolerance = time.Microsecond
	}
	expectedUs := o.sampleUs + (s.At - o.sampleAt).Microseconds()
	gainUs := s.NowUs - expectedUs
	if gainUs <= tolerance.Microseconds() {
		return
	}

	h := o.edit()
	h.Steps = append(h.Steps, &Step{FromUs: expectedUs, ToUs: s.NowUs})
	h.Steps = h.Steps[max(len(h.Steps)-maxSteps, 0):]
	for _, outage := range h.Outages { // the step must not shorten a grace period either
		outage.EndUs += gainUs
	}
}

// findOutage processes s, one of the primary's periodic samples of its own progress. It detects
// outages, in which the group cannot commit writes, so that clients cannot renew their TTLs and
// lease timers. When one ends, it records its length, which determines their grace period. o.upAt
// is the last time at which the group is known to have been able to write.
func (o *Outages) findOutage(s *Sample, timeout time.Duration) {
	// A gap between samples means that the process was not running.
	wasDown := o.isDown || s.At-o.sampleAt > timeout

	// o.awaited was the last entry of the log at o.awaitedAt. Its commit proves that the group
	// could write then, unless a handover or a snapshot has paused all writes. Next, await the
	// entry that is last now. A new epoch does so too, because its log may lack the old one.
	provenAt := o.upAt
	hasCommitted := s.Committed >= o.awaited && !s.Paused
	if hasCommitted || o.isNewEpoch {
		// In an idle group the last entry was committed long ago, even if the backups are gone. So
		// the proof extends only to the last contact with them.
		provenAt = min(o.awaitedAt, s.ContactAt)
		o.awaited = s.Last
		o.awaitedAt = s.At
	}

	// A primary that accepts writes but cannot commit them renews no lease either.
	isStalled := s.At-o.awaitedAt > timeout
	o.isDown = !s.Writable || isStalled
	if o.isDown {
		return
	}
	if !wasDown {
		o.upAt = max(o.upAt, provenAt)
		return
	}

	// The outage has ended. It counts from the last proof that the group could write, because the
	// primary has noticed it only later, and the grace period would be too short.
	outage := &Outage{EndUs: s.NowUs}
	if !o.isStartUnknown { // otherwise it began before the first sample
		outage.LengthUs = new((s.At - o.upAt).Microseconds())
	}
	h := o.edit()
	h.Outages = append(h.Outages, outage)
	o.upAt = s.At
	o.isStartUnknown = false
}

// findMoves records an outage of the slots that are no longer blocked. Its length is unknown,
// because their leases may come from a group with other outages and another time.
func (o *Outages) findMoves(s *Sample) {
	before := o.blocked()
	if before == s.Blocked {
		return
	}

	outage := &Outage{EndUs: s.NowUs}
	for id := range slot.ID(slot.Count) {
		if before.Has(id) && !s.Blocked.Has(id) {
			outage.Slots = append(outage.Slots, uint32(id))
		}
	}

	h := o.edit()
	h.BlockedSlots = append([]uint64(nil), s.Blocked[:]...)
	if len(outage.Slots) > 0 {
		h.Outages = append(h.Outages, outage)
	}
}

func (o *Outages) blocked() (slots slot.Set) {
	copy(slots[:], o.history.GetBlockedSlots())
	return slots
}

// edit replaces the history with a copy, and returns that.
func (o *Outages) edit() *pb.OutageHistory {
	h := new(pb.OutageHistory)
	proto.Merge(h, o.history)
	o.history = h
	return h
}

// IsDown reports whether the whole group was in an outage at the last sample.
func (o *Outages) IsDown() bool { return o.isDown }

// SampleTime returns the group's time at the last sample, or 0 if there is none.
func (o *Outages) SampleTime() (timeUs int64) { return o.sampleUs }

// History returns the recorded outages and steps, or nil. The caller must not modify the result,
// which stays the same pointer until they change.
func (o *Outages) History() *pb.OutageHistory { return o.history }

// Of returns the recent outages of a timer's row. isDown reports that one has not ended yet.
func (o *Outages) Of(row tables.Row) (ended []*Outage, isDown bool) {
	hasSlot := row.Table != tables.GroupTimers
	id := slot.Of(row.Key)
	for _, outage := range o.history.GetOutages() {
		_, isListed := slices.BinarySearch(outage.GetSlots(), uint32(id))
		hasMoved := hasSlot && isListed
		affectsAll := len(outage.GetSlots()) == 0
		if hasMoved || affectsAll {
			ended = append(ended, outage)
		}
	}

	blocked := o.blocked()
	isMoving := hasSlot && blocked.Has(id)
	return ended, o.isDown || isMoving
}

// Report describes o for another replica at the elapsed time now. It returns nil without a sample.
func (o *Outages) Report(now time.Duration) *pb.OutageReport {
	if o.sampleUs == 0 {
		return nil
	}
	return &pb.OutageReport{
		SampleUs:      o.sampleUs,
		SinceSampleNs: int64(now - o.sampleAt),
		SinceUpNs:     int64(now - o.upAt),
		StartUnknown:  o.isStartUnknown,
		History:       o.history,
	}
}

// Follow adopts a report that was made when this replica's elapsed time was sentAt.
func (o *Outages) Follow(report *pb.OutageReport, sentAt time.Duration) {
	o.sampleUs = report.GetSampleUs()
	o.sampleAt = sentAt - time.Duration(report.GetSinceSampleNs())
	o.upAt = sentAt - time.Duration(report.GetSinceUpNs())
	o.isStartUnknown = report.GetStartUnknown()
	if report.GetHistory() != nil {
		o.history = report.GetHistory()
	}
}
