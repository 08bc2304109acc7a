package tables

import (
	"bytes"
	"fmt"
	"strings"
)

// Baseline captures the rows in constant time. The returned function describes how the rows at the
// time of its call differ from them, or returns "" if they are equal.
func (s *DB) Baseline() (differences func() string) {
	before := s.pinRows()
	return func() string {
		var list rowList
		a, b := before.Iter(), s.pinRows().Iter()
		for hasA, hasB := a.First(), b.First(); hasA || hasB; {
			switch {
			case !hasB || hasA && a.Key() < b.Key():
				list.add(a.Key())
				hasA = a.Next()
			case !hasA || b.Key() < a.Key():
				list.add(b.Key())
				hasB = b.Next()
			default:
				if !bytes.Equal(a.Value(), b.Value()) {
					list.add(a.Key())
				}
				hasA, hasB = a.Next(), b.Next()
			}
		}
		return list.String()
	}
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
