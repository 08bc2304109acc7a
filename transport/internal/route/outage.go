package route

import "time"

const (
	// unreachableTimeout is how long attempts to connect must fail before the first report. A
	// replica that only restarts causes none.
	unreachableTimeout = 3 * time.Second
	// maxReportInterval limits the time between two reports, which doubles.
	maxReportInterval = time.Minute
)

// An outage is a time in which every attempt to connect to a replica fails. The zero value is none.
type outage struct {
	began    time.Time
	reportAt time.Time
}

// recordDial records the result of an attempt, and reports whether a report of err is due.
func (o *outage) recordDial(err error, now time.Time) bool {
	switch {
	case err == nil:
		*o = outage{}
	case o.began.IsZero():
		*o = outage{began: now, reportAt: now.Add(unreachableTimeout)}
	case !now.Before(o.reportAt):
		o.reportAt = now.Add(min(now.Sub(o.began), maxReportInterval))
		return true
	}
	return false
}
