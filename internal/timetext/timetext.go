// Package timetext reads and prints the times by which an operator selects a point of an archive.
package timetext

import (
	"errors"
	"fmt"
	"strings"
	"time"
)

// Format formats a time with the log's precision, so that Parse reads it back exactly.
func Format(t time.Time) string { return t.UTC().Format("2006-01-02T15:04:05.000000Z") }

// Parse parses a time in RFC 3339, a date or a time of day in UTC, or a duration before now. It
// never returns the zero time without an error.
func Parse(text string, now time.Time) (time.Time, error) {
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
			return time.Time{}, fmt.Errorf("%s is in the future; a time without a zone is in UTC", Format(t))
		}
		return t, nil
	}
	return time.Time{}, errors.New("pass a time such as 2026-03-01T14:00:00Z or 14:00, or a duration such as 90m")
}
