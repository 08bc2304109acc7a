package client

import "time"

// This file has how replicas learn which calls have ended, whose replies they needn't keep. The
// next request tells them, by its mark; what is here is for sources that make none, and for replies
// above a mark that a slow call holds back.

const (
	// A source tells replicas which calls have ended when they may keep so many bytes of replies
	// for it: at once, or lazily.
	promptReportBytes = 1 << 20
	lazyReportBytes   = 4 << 10
	// tellEnded is how long lazily is: by then the next request has mostly told it.
	lazyReportDelay = time.Second
)

// tellOfEnds is called when a call has ended.
func (s *session) scheduleReport() {
	t := &s.report
	switch {
	case s.client.callerEpoch != 0: // its next call says so, when its replicas know what came of this one (N4)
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

// tellLazily is what the timer calls.
func (s *session) reportLazily() {
	s.client.mu.Lock()
	defer s.client.mu.Unlock()
	s.report.due = false
	if s.frames.unreported >= lazyReportBytes {
		s.reportCompleted()
	}
}

// tellEnded tells every replica which calls have ended, so that it needn't keep their replies.
func (s *session) reportCompleted() {
	s.report.last = s.frames.takeCompleted()
	for _, l := range s.client.links {
		if l.session == s && l.up {
			l.sender.reportCompleted(s.report.last)
		}
	}
}
