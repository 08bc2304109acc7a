package main

import (
	"cmp"
	"fmt"
	"slices"
	"strconv"
	"strings"
)

// A requestSet holds numbers of requests as sorted ranges that do not touch, so its size depends on
// its gaps and not on the input's length.
type requestSet []requestRange

// A requestRange includes both ends.
type requestRange struct{ first, last int }

// parseRequestSet reads the form that String writes.
func parseRequestSet(text string) (s requestSet, _ error) {
	if text == "" {
		return nil, nil
	}
	for part := range strings.SplitSeq(text, ",") {
		from, to, isRange := strings.Cut(part, "-")
		if !isRange {
			to = from
		}
		first, firstErr := strconv.Atoi(strings.TrimSpace(from))
		last, lastErr := strconv.Atoi(strings.TrimSpace(to))
		if firstErr != nil || lastErr != nil || first < 1 || last < first {
			return nil, fmt.Errorf("%q is not a request's number or a range such as 1-500", part)
		}
		s.add(first, last)
	}
	return s, nil
}

// add adds the numbers from first to last.
func (s *requestSet) add(first, last int) {
	all := append(*s, requestRange{first, last})
	slices.SortFunc(all, func(a, b requestRange) int { return cmp.Compare(a.first, b.first) })

	merged := all[:1]
	for _, r := range all[1:] {
		if previous := &merged[len(merged)-1]; r.first-1 <= previous.last {
			previous.last = max(previous.last, r.last)
		} else {
			merged = append(merged, r)
		}
	}
	*s = merged
}

// union returns a new set with the numbers of all sets.
func union(sets ...requestSet) (all requestSet) {
	for _, r := range slices.Concat(sets...) {
		all.add(r.first, r.last)
	}
	return all
}

func (s requestSet) has(n int) bool {
	return slices.ContainsFunc(s, func(r requestRange) bool { return r.first <= n && n <= r.last })
}

// last returns the highest number, or 0 if s is empty.
func (s requestSet) last() int {
	if len(s) == 0 {
		return 0
	}
	return s[len(s)-1].last
}

// hasGaps reports whether s lacks a number below its highest.
func (s requestSet) hasGaps() bool {
	return len(s) > 0 && s[len(s)-1].first > 1
}

func (s requestSet) String() string {
	var parts []string
	for _, r := range s {
		if r.first == r.last {
			parts = append(parts, strconv.Itoa(r.first))
		} else {
			parts = append(parts, fmt.Sprintf("%d-%d", r.first, r.last))
		}
	}
	return strings.Join(parts, ",")
}
