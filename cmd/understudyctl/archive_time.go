package main

import (
	"time"

	"github.com/understudy-rpc/understudy/internal/timetext"
)

// timeHelp describes the values of a timeFlag.
const timeHelp = `A time is 2026-03-01T14:00:00+01:00, or in UTC "2026-03-01 13:00" or today's 13:00, with optional
seconds. A duration such as 90m means that long ago.`

// timeFlag is a pflag.Value that holds a time. It is zero if the flag is not set.
type timeFlag struct{ time.Time }

func (f *timeFlag) Set(text string) (err error) {
	f.Time, err = timetext.Parse(text, time.Now())
	return err
}

func (f *timeFlag) String() string {
	if f.IsZero() {
		return ""
	}
	return timetext.Format(f.Time)
}

func (*timeFlag) Type() string { return "time" }
