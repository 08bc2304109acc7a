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

// keyWord returns a stored key as one word of a shell, for a column of a table. Without the quotes,
// a script that splits the line at spaces would pass only the first name, and select all its rows.
func keyWord(key string) string { return shellWord(keytext.Show(key)) }

// parseExactKey returns the key for the text of a flag whose command has no rows in which to search
// for it. If the text may well be one name, it tells the operator how to pass that.
func parseExactKey(errOut io.Writer, text string) string {
	key := keytext.Parse(text)
	if name := tables.Key(text); key != name && keytext.Show(key) != text && text != keytext.Unambiguous(key) {
		fmt.Fprintf(errOut, "%q means %s; if it is one name, pass %s\n", text, describeKey(key), keyWord(name))
	}
	return key
}

// getRow returns the row that a key argument names.
func getRow(p tableProbe, text string) (row, error) {
	rows := map[string]row{}
	read := func(key string) (found bool, err error) {
		rows[key], found, err = p.first(key, true)
		return found, err
	}
	key, err := findKey(text, read, p.hasRowsBelow)
	if key != "" || err != nil {
		return rows[key], err
	}

	// A failure of this search only costs the advice.
	if parents, _ := searchKey(text, p.hasRowsBelow, p.hasRowsBelow); parents.found != nil {
		return row{}, fmt.Errorf("table %q has no row %q, but rows below it; use scan", p.table, text)
	}
	return row{}, fmt.Errorf("table %q has no row %q", p.table, text)
}

// findParent returns the key whose rows scan prints for a key argument, or "" if there are none.
func findParent(p tableProbe, text string) (string, error) {
	// A final slash only says that the rows below the key are meant.
	isParent := func(key string) (bool, error) {
		if strings.HasSuffix(key, "/") {
			return false, nil
		}
		return p.hasRowsBelow(key)
	}
	key, err := findKey(text, isParent, p.hasRowsBelow)
	if key != "" || err != nil {
		return key, err
	}

	// Without this error, the operator would conclude that the table lacks the key.
	rows, err := searchKey(text, p.hasRowAt, p.hasRowsBelow)
	if rows.found != nil {
		return "", fmt.Errorf("table %q has no rows below %q, but a row at that key; use get", p.table, text)
	}
	return "", err
}

// asRowKey returns the key of an event if the table has events there, and otherwise key itself.
func asRowKey(p tableProbe, key string) (string, error) {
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
