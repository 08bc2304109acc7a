package main

import (
	"context"
	"errors"
	"fmt"
	"slices"

	"github.com/understudy-rpc/understudy/internal/keytext"
	"github.com/understudy-rpc/understudy/internal/slot"
	"github.com/understudy-rpc/understudy/internal/tables"
	pb "github.com/understudy-rpc/understudy/proto/understudy/v1"
)

// A keyProbe reports whether some data has rows for a key.
type keyProbe func(key string) (bool, error)

// A keySearch is the result of looking for all that a person can mean by a text.
type keySearch struct {
	found []string // the meanings that have rows, sorted

	// A shard refuses the keys of the others. That must not fail the search for its own.
	refused []string
	refusal error // the error for the first of refused
}

// searchKey finds the stored keys that an operator can mean by text, and for which isMatch is true.
// For example, BTC/USD can be one name or two. The number of meanings doubles with each slash, so
// searchKey skips those below a key for which hasRowsBelow is false.
func searchKey(text string, isMatch, hasRowsBelow keyProbe) (result keySearch, failure error) {
	// The literal meaning: text as a key's readable form, or else as a stored path.
	parsed := keytext.Parse(text)

	// ask calls probe, and records its error in result or in failure. After a failure it asks
	// nothing more.
	ask := func(probe keyProbe, key string) bool {
		if failure != nil {
			return false
		}

		hasRows, err := probe(key)
		// Shards own keys by whole slots, so a key in another slot than the first match may be on
		// another shard.
		isFoundElsewhere := result.found != nil && slot.Of(key) != slot.Of(result.found[0])
		switch {
		case errors.As(err, new(refusalError)): // for example, the key belongs to another shard
			result.refused = append(result.refused, key)
			if result.refusal == nil {
				result.refusal = err
			}
		case err != nil && isFoundElsewhere:
			// The shard of this meaning may be down, so say how to ask only for the one that was
			// found.
			failure = fmt.Errorf("%q can also mean %s: %w; to skip that, pass %s",
				text, describeKey(key), err, shellWord(keytext.Unambiguous(result.found[0])))
		default:
			failure = err
		}
		return hasRows
	}

	// Try the literal meaning first. It may be a key of the library's own tables, which would be
	// invalid for a service, and which Meanings therefore omits.
	if parsed != "" && ask(isMatch, parsed) {
		result.found = append(result.found, parsed)
	}
	// Meanings lists the valid keys that text can mean. It asks the function about each possible
	// parent, and omits the keys below one for which that returns false.
	meanings := keytext.NewQuery(text).Meanings(func(key string) bool { return ask(hasRowsBelow, key) })
	// The text has no meaning that is a valid key, so report what is wrong with the literal one.
	if len(meanings) == 0 && result.found == nil && failure == nil {
		return result, fmt.Errorf("invalid key: %w", tables.CheckKey(parsed))
	}
	for _, key := range meanings {
		if key != parsed && ask(isMatch, key) {
			result.found = append(result.found, key)
		}
	}
	slices.Sort(result.found)
	return result, failure
}

// findKey is like searchKey, but returns the only match, or "" if there is none. It fails if there
// are several, because a command must not guess which rows it prints or changes. Without a match it
// returns any refusal, because the refused key may have rows elsewhere.
func findKey(text string, isMatch, hasRowsBelow keyProbe) (string, error) {
	result, err := searchKey(text, isMatch, hasRowsBelow)
	switch {
	case err != nil:
		return "", err
	case len(result.found) == 0:
		return "", result.refusal
	case len(result.found) == 1:
		return result.found[0], nil
	}

	var arguments []string
	for _, key := range result.found {
		arguments = append(arguments, argumentFor(key, result.found))
	}
	return "", fmt.Errorf("%q can mean %d keys that have rows; pass %s",
		text, len(arguments), joinWords(arguments, "or"))
}

// argumentFor returns the shell argument with which an operator can select key, and none of the
// other keys in rivals. It prefers the readable form, and falls back to path:"..." if that could
// also mean a rival.
func argumentFor(key string, rivals []string) string {
	// Show returns the readable form, and q knows every key that this form can mean when typed.
	q := keytext.NewQuery(keytext.Show(key))
	if slices.ContainsFunc(rivals, func(rival string) bool { return rival != key && q.CanMean(rival) }) {
		return fmt.Sprintf("%s (for %s)", shellWord(keytext.Unambiguous(key)), describeKey(key))
	}
	// The readable form, quoted for a shell.
	return keyWord(key)
}

// A tableProbe has the keyProbes for one table.
type tableProbe struct {
	ctx    context.Context
	source source
	table  string
}

// first returns the row at key if exact is set, and otherwise the first one below it.
func (p tableProbe) first(key string, exact bool) (first row, found bool, err error) {
	req := &pb.InspectRequest{Table: p.table, Key: []byte(key), Exact: exact}
	// Read at most one row, and ignore whether more follow.
	_, err = scanRows(p.ctx, p.source, req, 1, func(r row) error {
		first = r
		found = true
		return nil
	})
	return first, found, err
}

// hasRowAt reports whether the table has a row with exactly this key.
func (p tableProbe) hasRowAt(key string) (bool, error) {
	_, found, err := p.first(key, true)
	return found, err
}

// hasRowsBelow reports whether the table has a row whose key continues key with further segments.
func (p tableProbe) hasRowsBelow(key string) (bool, error) {
	_, found, err := p.first(key, false)
	return found, err
}

func (p tableProbe) hasRowsAtOrBelow(key string) (bool, error) {
	if found, err := p.hasRowAt(key); found || err != nil {
		return found, err
	}
	return p.hasRowsBelow(key)
}
