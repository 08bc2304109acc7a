package main

import (
	"fmt"
	"io"
	"strings"

	"github.com/understudy-rpc/understudy/internal/keytext"
	"github.com/understudy-rpc/understudy/internal/tables"
)

const keyHelp = `
Type a key's names and integers with slashes between them, as in 'BTC/USD / #7' or BTC/USD/7. The
form in the status and the log, and the stored form in JSON, work too. If the text can mean several
keys that have rows, the command fails and prints an argument for each. 'path:"STORED KEY"' always
has one meaning. Put -- before a key that starts with a dash.`

// keyWord returns the readable form of a stored key, such as "tenant / order", quoted as one word
// of a shell. Without the quotes, a script that splits a line of output at spaces would pass only
// "tenant" to the next command, and select all rows of that tenant.
func keyWord(key string) string { return shellWord(keytext.Show(key)) }

// parseExactKey returns the stored key for a text that an operator has typed, for a command that
// cannot search rows to resolve an ambiguity. For example, it takes BTC/USD for a path of two
// names. It then writes to errOut how to pass it as one name.
func parseExactKey(errOut io.Writer, text string) string {
	key := keytext.Parse(text)
	name := tables.Key(text) // the whole text as one name

	// The operator has probably copied a text in one of these forms from the output of a command.
	// Show returns the readable form, and Unambiguous the form path:"...". Neither needs a hint.
	isPrintedForm := text == keytext.Show(key) || text == keytext.Unambiguous(key)
	if key != name && !isPrintedForm {
		fmt.Fprintf(errOut, "%q means %s; if it is one name, pass %s\n", text, describeKey(key), keyWord(name))
	}
	return key
}

// getRow returns the row for the key argument of get. text can mean several keys (see keyHelp), of
// which exactly one must have a row.
func getRow(p tableProbe, text string) (row, error) {
	// read keeps each row that it finds, so that the match need not be read again. The argument
	// true asks for the row at key, and not for one below it.
	rows := map[string]row{}
	read := func(key string) (found bool, err error) {
		rows[key], found, err = p.first(key, true)
		return found, err
	}
	// findKey returns the only meaning of text for which read is true, or "", and fails for
	// several. Its last argument lets it skip the meanings below a key that has no rows.
	key, err := findKey(text, read, p.hasRowsBelow)
	if key != "" || err != nil {
		return rows[key], err
	}

	// The operator may have named a parent of rows. A failure of this search only costs the advice.
	// searchKey is like findKey, but returns all matches. Here a match is a key with rows below it.
	if parents, _ := searchKey(text, p.hasRowsBelow, p.hasRowsBelow); parents.found != nil {
		return row{}, fmt.Errorf("table %q has no row %q, but rows below it; use scan", p.table, text)
	}
	return row{}, fmt.Errorf("table %q has no row %q", p.table, text)
}

// findParent returns the key whose rows scan prints for a key argument, or "" if there are none.
func findParent(p tableProbe, text string) (string, error) {
	// A final slash only says that the rows below the key are meant. The search also tries the key
	// without it, so reject this one, or the text would seem to have two meanings.
	isParent := func(key string) (bool, error) {
		if strings.HasSuffix(key, "/") {
			return false, nil
		}
		return p.hasRowsBelow(key)
	}
	// findKey returns the only meaning of text for which isParent is true, or "", and fails for
	// several. Its last argument lets it skip the meanings below a key that has no rows.
	key, err := findKey(text, isParent, p.hasRowsBelow)
	if key != "" || err != nil {
		return key, err
	}

	// Search again, for a meaning that is itself a row. Without this error, the operator would
	// conclude that the table lacks the key.
	rows, err := searchKey(text, p.hasRowAt, p.hasRowsBelow)
	if rows.found != nil {
		return "", fmt.Errorf("table %q has no rows below %q, but a row at that key; use get", p.table, text)
	}
	return "", err
}

// asRowKey resolves an ambiguity in a key that ends with an integer. The event 7 of a topic is
// shown like the row "key / #7", but is stored as "key//7". asRowKey returns the event's form if
// the table has events there, and otherwise key itself.
func asRowKey(p tableProbe, key string) (string, error) {
	// For "key / #7", AsEvent returns "key" and "key//7". ok is false without a final integer.
	topicKey, eventKey, ok := keytext.AsEvent(key)
	if !ok {
		return key, nil
	}

	// Only the keys of events continue with an empty segment.
	if hasEvents, err := p.hasRowsBelow(topicKey + "/"); !hasEvents {
		return key, err
	}
	return eventKey, nil
}
