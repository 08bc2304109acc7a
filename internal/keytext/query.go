package keytext

import (
	"slices"
	"strings"

	"golang.org/x/text/unicode/norm"

	"github.com/understudy-rpc/understudy/internal/slot"
	"github.com/understudy-rpc/understudy/internal/tables"
)

// A Query reads a text that exceeds one of these limits only as Parse does, and as one name. The
// number of ways to read it grows with the square of its slashes.
const (
	maxSlashes   = 16
	maxTextBytes = 4 * tables.MaxKey // a quoted byte takes up to four
)

// A Query holds the keys that a person can mean by a text: the result of Show, a stored path, or
// names as they were typed. Each slash either ends a name or belongs to it, so BTC/USD is one name
// or two. #7 and 7 are integers or names. Only the result of Unambiguous always has one meaning.
//
// The meanings double with each slash, so a Query does not list them. It holds the ways to read
// each stretch between two slashes, and follows only those that the caller's data has.
type Query struct {
	whole []string // the meanings of the text as a whole
	steps [][]step // by the number of slashes that precede them
}

// A step is one way to read the text from its start or a slash, up to a later slash or its end.
type step struct {
	segment string
	next    int // the index in Query.steps of the steps that follow, or 0 if the key ends here
}

// NewQuery returns the Query for text.
func NewQuery(text string) *Query {
	// Parse is the inverse of Show, which prints a stored key for an operator.
	q := &Query{whole: []string{Parse(text)}}
	trimmed := strings.TrimSpace(text)
	// The form path:"..." of Unambiguous quotes a stored key, and has no other meaning.
	if key, ok := parseUnambiguous(trimmed); ok {
		q.whole = []string{key}
		return q
	}

	// The text may also be one literal name or a stored path, or have stray spaces around it. A
	// person who asks for the rows below a key often ends it with a slash.
	asParent := strings.TrimSpace(strings.TrimSuffix(trimmed, "/"))
	// tables.Key escapes text as one name, and parsePath splits it at every slash.
	q.whole = append(q.whole, tables.Key(text), parsePath(text), Parse(trimmed), Parse(asParent))

	// Show prints an event of a topic like a row, so the result of Parse may stand for either.
	// AsEvent returns the event's stored key if the row's ends with an unsigned integer.
	if _, event, ok := AsEvent(q.whole[0]); ok {
		q.whole = append(q.whole, event)
	}

	// Add the ways to split the text at its slashes.
	if len(text) <= maxTextBytes && strings.Count(text, "/") <= maxSlashes {
		pieces := strings.Split(text, "/")
		for first := range pieces {
			q.steps = append(q.steps, stepsFrom(pieces, first))
		}
	}
	return q
}

// stepsFrom returns the ways to read one segment of a key that begins with pieces[first], where
// pieces is the text split at its slashes. For BTC/USD/7 and first 0, the segment can be BTC,
// BTC/USD or BTC/USD/7.
func stepsFrom(pieces []string, first int) (steps []step) {
	for next := first + 1; next <= len(pieces); next++ {
		rest := pieces[next:]
		isLast := len(rest) == 0
		precedesFinalSlash := len(rest) == 1 && strings.TrimSpace(rest[0]) == ""

		// Show puts one space on each side of a slash. Any further one may belong to the name.
		typed := strings.Join(pieces[first:next], "/")
		unpadded := typed
		if first > 0 {
			unpadded = strings.TrimPrefix(unpadded, " ")
		}
		if !isLast {
			unpadded = strings.TrimSuffix(unpadded, " ")
		}

		for _, segment := range segmentsOf(typed, unpadded, strings.TrimSpace(typed)) {
			if !isLast {
				steps = append(steps, step{segment, next})
			}
			// The key ends here, also if only a trailing slash follows.
			if isLast || precedesFinalSlash {
				steps = append(steps, step{segment: segment})
			}
		}
	}
	return steps
}

// segmentsOf returns the stored segments that the given spellings of one part of a key can mean,
// each once: a name, an integer, or a name in quotes.
func segmentsOf(spellings ...string) (segments []string) {
	for _, text := range spellings {
		// An accent can be part of its letter or follow it, and the two forms look alike.
		// tables.Key escapes a name for storage.
		segments = append(segments, tables.Key(text),
			tables.Key(norm.NFC.String(text)), tables.Key(norm.NFD.String(text)))

		// The mark # is optional: 7 may mean the integer #7, and "a" the quoted name #"a". The
		// quoted name must be the whole text, so no more may follow.
		unmarked := strings.TrimPrefix(text, "#")
		if integer, ok := integerSegment("#" + unmarked); ok {
			segments = append(segments, integer)
		}
		if name, _, more, ok := cutQuoted(unmarked, "/"); ok && !more {
			segments = append(segments, tables.Key(name))
		}
	}
	return validKeys(segments)
}

// Meanings returns the valid keys that the text can mean, sorted and each once. It may omit those
// below a key for which isParent returns false. It calls isParent at most once for each key.
func (q *Query) Meanings(isParent func(key string) bool) []string {
	keys := slices.Clone(q.whole)
	verdicts := map[string]bool{} // of isParent

	// parents[i] holds the keys, each with a final slash, that the text up to slash i can mean.
	parents := map[int][]string{0: {""}}
	for i, steps := range q.steps {
		for _, parent := range parents[i] {
			for _, s := range steps {
				key := parent + s.segment

				// The step completes a key, which may also stand for an event of a topic.
				if s.next == 0 {
					keys = append(keys, key)
					if _, event, ok := AsEvent(key); ok {
						keys = append(keys, event)
					}
					continue
				}

				// Otherwise the text continues below key. Follow it only if the caller has rows
				// there. CheckKey spares the caller a key that no table can store.
				if _, isKnown := verdicts[key]; !isKnown {
					verdicts[key] = tables.CheckKey(key) == nil && isParent(key)
				}
				if verdicts[key] && !slices.Contains(parents[s.next], key+"/") {
					parents[s.next] = append(parents[s.next], key+"/")
				}
			}
		}
	}
	return validKeys(keys)
}

// CanMean reports whether key is one of the text's meanings.
func (q *Query) CanMean(key string) bool {
	// Only the ancestors of key can lead to it. Covers(a, b) means that b is a, or is below it.
	return slices.Contains(q.Meanings(func(parent string) bool { return slot.Covers(parent, key) }), key)
}

// Overlaps reports whether key is at, above or below one of the text's meanings.
func (q *Query) Overlaps(key string) bool {
	// Follow only key and its ancestors, because the meanings double with each slash. That omits
	// deeper meanings below key, but one suffices, and Meanings also reads the whole rest of the
	// text as a single name directly below key.
	meanings := q.Meanings(func(parent string) bool { return slot.Covers(parent, key) })
	return slices.ContainsFunc(meanings, func(m string) bool { return slot.Covers(m, key) || slot.Covers(key, m) })
}

// validKeys sorts keys, and removes the invalid and the repeated ones. A key is invalid if no table
// can store it, as when it is empty or too long.
func validKeys(keys []string) []string {
	keys = slices.DeleteFunc(keys, func(key string) bool { return tables.CheckKey(key) != nil })
	slices.Sort(keys)
	return slices.Compact(keys)
}
