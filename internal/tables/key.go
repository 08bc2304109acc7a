package tables

import (
	"cmp"
	"encoding/hex"
	"errors"
	"fmt"
	"reflect"
	"strconv"
	"strings"
)

// Key replaces an invalid part with one of these marks. CheckKey rejects their zero byte in any key
// that the result becomes a part of, and reports the cause.
const (
	emptyMark = "\x00(empty name)"
	typeMark  = "\x00(unsupported type)"

	// These are not UTF-8, so a request's string cannot contain them. Otherwise a request could
	// change the error in a logged reply, and a replay of its log would differ.
	templateMark = "\x00\xff(malformed template)"
	mismatchMark = "\x00\xff(no match)"
)

// Key is [Join] for callers whose parts include no key.
func Key(parts ...any) string {
	type unused string
	return string(Join[unused](parts))
}

// Join implements understudy.Key. A part of type P is a key, which is not escaped again.
func Join[P ~string](parts []any) P {
	if len(parts) == 0 {
		return emptyMark
	}
	if name, ok := parts[0].(string); ok && len(parts) == 1 { // a single name needs no buffer
		return P(NameKey(name))
	}

	b := make([]byte, 0, 64)
	for i, part := range parts {
		if i > 0 {
			b = append(b, '/')
		}
		if key, isKey := part.(P); isKey {
			b = append(b, cmp.Or(key, emptyMark)...)
		} else {
			b = appendSegment(b, reflect.ValueOf(part))
		}
	}
	return P(b)
}

// appendSegment appends one argument of Key, in a form that sorts like its value: an escaped name,
// an integer of fixed width, or bytes in hexadecimal. For an invalid argument it appends a mark,
// which CheckKey reports when the key is used.
func appendSegment(b []byte, part reflect.Value) []byte {
	switch {
	case part.Kind() == reflect.String:
		return append(b, NameKey(part.String())...)
	case part.CanUint():
		return appendPadded(b, part.Uint())
	case part.CanInt():
		if part.Int() < 0 { // '-' sorts before the digits, and two's complement keeps the order
			b = append(b, '-')
		}
		return appendPadded(b, uint64(part.Int()))
	case !isBytes(part):
		return append(b, typeMark...)
	case part.Len() == 0:
		return append(b, emptyMark...)
	default:
		return hex.AppendEncode(b, bytesOf(part))
	}
}

// NameKey is Key for one string. It escapes the name, so that the result is one segment:
//
//	a slash                      ".~"
//	a byte from '}', after '.'   '}' and that byte
//	the bytes 0 and 1            "\x01\x01" and "\x01\x02"
//
// Segments sort like their names. '.' directly precedes '/', and the second rule keeps every byte
// that follows a real dot below '~'. Percent-encoding would sort "a/" before "a-".
func NameKey(name string) string {
	if name == "" {
		return emptyMark
	}

	var b []byte
	copied := 0 // b holds the escaped form of name[:copied]
	for i := range len(name) {
		var first, second byte
		switch c := name[i]; {
		case c == '/': // it would end the segment
			first, second = '.', '~'
		case c <= 1: // a key must not have a zero byte, and 1 is its escape
			first, second = 1, c+1
		case c >= '}' && i > 0 && name[i-1] == '.': // it would look like an escape, or sort after a slash
			first, second = '}', c
		default:
			continue
		}
		b = append(append(b, name[copied:i]...), first, second)
		copied = i + 1
	}

	if copied == 0 {
		return name // nothing was escaped, so nothing was allocated
	}
	return string(b) + name[copied:]
}

// SplitKey implements understudy.SplitKey.
func SplitKey(key string) []string {
	if key == "" {
		return nil
	}
	names := strings.Split(key, "/")
	for i, segment := range names {
		names[i] = unescape(segment)
	}
	return names
}

// unescape is the inverse of NameKey. It keeps the bytes that form no escape.
func unescape(segment string) string {
	name := make([]byte, 0, len(segment))
	for rest := segment; rest != ""; {
		switch {
		case strings.HasPrefix(rest, ".~"):
			name = append(name, '/')
			rest = rest[2:]
		case strings.HasPrefix(rest, "\x01\x01"), strings.HasPrefix(rest, "\x01\x02"):
			name = append(name, rest[1]-1)
			rest = rest[2:]
		case strings.HasPrefix(rest, ".}") && len(rest) > 2 && rest[2] >= '}':
			name = append(name, '.', rest[2])
			rest = rest[3:]
		default:
			name = append(name, rest[0])
			rest = rest[1:]
		}
	}
	return string(name)
}

// isBytes reports whether v is a slice or an array of bytes.
func isBytes(v reflect.Value) bool {
	isSequence := v.Kind() == reflect.Slice || v.Kind() == reflect.Array
	return isSequence && v.Type().Elem().Kind() == reflect.Uint8
}

// bytesOf returns the content of a slice or an array of bytes.
func bytesOf(v reflect.Value) []byte {
	if v.Kind() == reflect.Slice {
		return v.Bytes()
	}

	array := reflect.New(v.Type()).Elem() // Bytes panics unless an array is addressable
	array.Set(v)
	return array.Bytes()
}

func appendPadded(b []byte, n uint64) []byte {
	const zeros = "00000000000000000000" // as long as the largest number
	digits := strconv.AppendUint(make([]byte, 0, len(zeros)), n, 10)
	return append(append(b, zeros[len(digits):]...), digits...)
}

// CheckKey returns an error if key is empty, exceeds a limit, has a zero byte or comes from an
// invalid argument of Key. The error names one cause, and is meant for the service's callers.
func CheckKey(key string) error {
	switch zero := strings.IndexByte(key, 0); {
	case key == "":
		return errors.New("key is empty")
	case zero >= 0:
		return zeroByteError(key[zero:])
	case len(key) > MaxKey:
		return fmt.Errorf("key has %d bytes, the maximum is %d", len(key), MaxKey)
	case len(key) >= MaxSegments && segments(key) > MaxSegments: // a short key needs no count
		return fmt.Errorf("key has %d segments, the maximum is %d", segments(key), MaxSegments)
	}
	return nil
}

// zeroByteError explains the zero byte with which rest begins. Key and ResourceKey return no error,
// so they put a mark that begins with a zero byte in place of an invalid argument.
func zeroByteError(rest string) error {
	switch {
	case strings.HasPrefix(rest, emptyMark):
		return errors.New("a name is empty")
	case strings.HasPrefix(rest, typeMark):
		return errors.New("an argument of understudy.Key has an unsupported type")
	case strings.HasPrefix(rest, templateMark):
		return errors.New("the template of understudy.ResourceKey is malformed")
	case strings.HasPrefix(rest, mismatchMark):
		return errors.New("a resource name does not have the expected form")
	default:
		return errors.New("key has a zero byte")
	}
}

// CheckBound returns an error unless the row key bound can limit a scan below key. Any other bound
// would select all rows or none, so a caller that paginates with it might never finish.
func CheckBound(key, bound string) error {
	if key == "" || bound == "" || bound == key || strings.HasPrefix(bound, key+"/") {
		return nil
	}
	return fmt.Errorf("key %.200q is not below %.200q", bound, key)
}

// segments returns the number of segments in key. The empty key has none.
func segments(key string) int {
	if key == "" {
		return 0
	}
	return strings.Count(key, "/") + 1
}

// ancestor returns the first depth segments of key, and false unless more follow.
func ancestor(key string, depth int) (string, bool) {
	end := -1
	for range depth {
		i := strings.IndexByte(key[end+1:], '/')
		if i < 0 {
			return "", false
		}
		end += i + 1
	}
	return key[:max(end, 0)], true
}

// FirstSegments returns the first n segments of key, or all of key if it has no more.
func FirstSegments(key string, n int) string {
	if above, ok := ancestor(key, n); ok {
		return above
	}
	return key
}
