package client

import "time"

// Replicas keep a reply until they learn that its call has completed. Each request carries the
// low-water mark. An explicit report is needed if the client goes idle, or if one slow call keeps
// the low-water mark from advancing.

const (
	// The client reports completed calls once the replies that replicas still keep for them reach
	// these sizes: immediately at promptReportBytes, and after a delay at lazyReportBytes.
	promptReportBytes = 1 << 20
	lazyReportBytes   = 4 << 10
	// lazyReportDelay delays a report of completed calls, which the next request usually makes
	// unnecessary by carrying the same information.
	lazyReportDelay = time.Second
)

// scheduleReport runs when a call ends. Replicas keep each reply for retries until the client
// reports the call as completed. The next request usually does that, so a separate report depends
// on frames.unreported, the bytes that it would free: it is sent at once for many, after a delay
// for some, and not at all for few.
func (s *session) scheduleReport() {
	t := &s.report
	switch {
	case s.client.callerEpoch != 0:
		// The client is the primary of a calling group. Its successor may repeat the call, and then
		// needs the reply.
	case s.frames.unreported >= promptReportBytes:
		s.reportCompleted()
	case s.frames.unreported < lazyReportBytes || t.due || s.endErr != nil:
		// A report would free too little, is already scheduled, or has no session to refer to.
	case t.timer == nil:
		t.due = true
		t.timer = time.AfterFunc(lazyReportDelay, s.reportLazily)
	default:
		t.due = true
		t.timer.Reset(lazyReportDelay)
	}
}

// reportLazily runs after lazyReportDelay and reports the completed calls, if still necessary.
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
