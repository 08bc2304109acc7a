package client

import "time"

// Replicas keep a reply until they learn that its call has completed. Each request carries a
// low-water mark, the seqNum up to which all calls have completed. An explicit report is needed if
// the client goes idle, or if one slow call keeps the low-water mark from advancing.

const (
	// Unreported reply bytes that trigger an immediate report and a delayed report.
	promptReportBytes = 1 << 20
	lazyReportBytes   = 4 << 10
	// lazyReportDelay is long enough that the next request usually makes the report unnecessary.
	lazyReportDelay = time.Second
)

// scheduleReport sends or schedules a report, if one is needed after a call has ended.
func (s *session) scheduleReport() {
	t := &s.report
	switch {
	case s.client.callerEpoch != 0: // the calling group may need the reply again; its next call releases it
	case s.frames.unreported >= promptReportBytes:
		s.reportCompleted()
	case s.frames.unreported < lazyReportBytes || t.due || s.endErr != nil:
	case t.timer == nil:
		t.due = true
		t.timer = time.AfterFunc(lazyReportDelay, s.reportLazily)
	default:
		t.due = true
		t.timer.Reset(lazyReportDelay)
	}
}

// reportLazily is the report timer's callback.
func (s *session) reportLazily() {
	s.client.mu.Lock()
	defer s.client.mu.Unlock()
	s.report.due = false
	if s.frames.unreported >= lazyReportBytes {
		s.reportCompleted()
	}
}

// reportCompleted sends the completed calls to every replica, so that it can discard their replies.
func (s *session) reportCompleted() {
	s.report.last = s.frames.takeCompleted()
	for _, l := range s.client.links {
		if l.session == s && l.up {
			l.sender.reportCompleted(s.report.last)
		}
	}
}
