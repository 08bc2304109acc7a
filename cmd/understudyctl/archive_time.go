package main

import (
	"errors"
	"fmt"
	"strings"
	"time"
)

// timeHelp describes the values of a timeFlag.
const timeHelp = `A time is 2026-03-01T14:00:00+01:00, or in UTC "2026-03-01 13:00" or today's 13:00, with optional
seconds. A duration such as 90m means that long ago.`

// formatEntryTime formats a time with the log's precision, so that a timeFlag reads it back
// exactly.
func formatEntryTime(t time.Time) string {
	return t.UTC().Format("2006-01-02T15:04:05.000000Z")
}

// timeFlag is a pflag.Value that holds a time. It is zero if the flag is not set.
type timeFlag struct{ time.Time }

func (f *timeFlag) Set(text string) (err error) {
	f.Time, err = parseTime(text, time.Now())
	return err
}

func (f *timeFlag) String() string {
	if f.IsZero() {
		return ""
	}
	return formatEntryTime(f.Time)
}

func (*timeFlag) Type() string { return "time" }

// parseTime parses the forms in timeHelp. It never returns the zero time without an error.
func parseTime(text string, now time.Time) (time.Time, error) {
	if ago, err := time.ParseDuration(text); err == nil && ago >= 0 {
		return now.Add(-ago), nil
	}

	dated := strings.Replace(text, " ", "T", 1)
	if t, err := time.Parse(time.RFC3339, dated); err == nil && !t.IsZero() {
		return t, nil
	}

	if !strings.Contains(text, "-") {
		dated = now.UTC().Format(time.DateOnly) + "T" + text
	}
	for _, layout := range []string{"2006-01-02T15:04:05", "2006-01-02T15:04", time.DateOnly} {
		t, err := time.Parse(layout, dated)
		if err != nil || t.IsZero() {
			continue
		}

		// The operator probably means the local time. A restore to t would keep the bad call.
		if t.After(now) {
			return time.Time{}, fmt.Errorf("%s is in the future; a time without a zone is in UTC", formatEntryTime(t))
		}
		return t, nil
	}
	return time.Time{}, errors.New("pass a time such as 2026-03-01T14:00:00Z or 14:00, or a duration such as 90m")
}
