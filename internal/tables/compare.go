package tables

import (
	"bufio"
	"bytes"
	"fmt"
	"io"
	"strings"
)

// Baseline captures the rows in constant time. The returned function describes how the rows at the
// time of its call differ from them, or returns "" if they are equal.
func (s *DB) Baseline() (differences func() string) {
	before := s.pinRows()
	return func() string {
		return differencesOf(before, func(add func(record)) {
			for id, value := range s.pinRows().Scan {
				add(record{id, value})
			}
		})
	}
}

// Encode writes a checkpoint of the rows.
func (s Snapshot) Encode(w io.Writer) error { return encodeRows(w, s.rows) }

// Differences describes how the rows of a checkpoint differ from s, or returns "" if they are
// equal. It does not hold them in memory.
func (s Snapshot) Differences(checkpoint io.Reader) (text string, err error) {
	text = differencesOf(s.rows, func(add func(record)) {
		err = (&decoder{in: bufio.NewReader(checkpoint)}).readRows(add)
	})
	return text, err
}

// differencesOf compares rows with those that others passes to add in ascending order.
func differencesOf(rows *tree, others func(add func(record))) string {
	var list rowList
	own := rows.Iter()
	more := own.First()
	others(func(r record) {
		for ; more && own.Key() < r.id; more = own.Next() {
			list.add(own.Key())
		}
		found := more && own.Key() == r.id
		if !found || !bytes.Equal(own.Value(), r.value) {
			list.add(r.id)
		}
		if found {
			more = own.Next()
		}
	})
	for ; more; more = own.Next() {
		list.add(own.Key())
	}
	return list.String()
}

// DescribeWrites names the rows that w changes.
func DescribeWrites(w Writes) string {
	var list rowList
	for r, rest, err := cutRecord(w); err == nil; r, rest, err = cutRecord(rest) {
		list.add(r.id)
	}
	return list.String()
}

// rowList names a few rows, and counts the others.
type rowList struct {
	named  []string
	others int
}

func (l *rowList) add(id rowID) {
	const maxNamed = 3
	if table, key := id.split(); len(l.named) < maxNamed {
		l.named = append(l.named, fmt.Sprintf("table %q row %.100q", table, key))
	} else {
		l.others++
	}
}

func (l *rowList) String() string {
	if l.others > 0 {
		return fmt.Sprintf("%s and %d more", strings.Join(l.named, ", "), l.others)
	}
	return strings.Join(l.named, ", ")
}
