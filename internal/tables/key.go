package tables

import (
	"encoding/hex"
	"errors"
	"fmt"
	"reflect"
	"strconv"
	"strings"
)

// Key implements understudy.Key. It marks an invalid part with a zero byte, which CheckKey rejects
// in any key that the result becomes a part of.
func Key(parts ...any) string {
	if len(parts) == 0 {
		return "\x00"
	}
	b := make([]byte, 0, 64)
	for i, part := range parts {
		if i > 0 {
			b = append(b, '/')
		}
		switch v := reflect.ValueOf(part); {
		case v.Kind() == reflect.String:
			if v.Len() == 0 || strings.Contains(v.String(), "/") {
				b = append(b, 0)
			}
			b = append(b, v.String()...)
		case v.CanUint():
			b = appendPadded(b, v.Uint())
		case v.CanInt():
			if v.Int() < 0 { // '-' sorts before the digits, and two's complement keeps the order
				b = append(b, '-')
			}
			b = appendPadded(b, uint64(v.Int()))
		case isBytes(v) && v.Len() > 0:
			b = hex.AppendEncode(b, v.Bytes())
		default:
			b = fmt.Appendf(b, "\x00%v", reflect.TypeOf(part))
		}
	}
	return string(b)
}

func isBytes(v reflect.Value) bool {
	return v.Kind() == reflect.Slice && v.Type().Elem().Kind() == reflect.Uint8
}

func appendPadded(b []byte, n uint64) []byte {
	const zeros = "00000000000000000000" // as long as the largest number
	digits := strconv.AppendUint(make([]byte, 0, len(zeros)), n, 10)
	return append(append(b, zeros[len(digits):]...), digits...)
}

// CheckKey returns an error if key is empty, exceeds a limit or has a zero byte.
func CheckKey(key string) error {
	switch {
	case key == "":
		return errors.New("key is empty")
	case len(key) > MaxKey:
		return fmt.Errorf("key has %d bytes, the maximum is %d", len(key), MaxKey)
	case strings.IndexByte(key, 0) >= 0:
		return fmt.Errorf("an argument of understudy.Key contains a slash, is empty or has an unsupported type, "+
			"or the key has a zero byte, at the mark <!> in %q", strings.ReplaceAll(strings.Clone(key), "\x00", "<!>"))
	case len(key) >= MaxSegments && segments(key) > MaxSegments:
		return fmt.Errorf("key has %d segments, the maximum is %d", segments(key), MaxSegments)
	}
	return nil
}

// CheckBound returns an error unless the row key bound can limit a scan below key. Any other bound
// would select all rows or none, so a caller that paginates with it might never finish.
func CheckBound(key, bound string) error {
	if key == "" || bound == "" || bound == key || strings.HasPrefix(bound, key+"/") {
		return nil
	}
	return fmt.Errorf("the row key %.200q is not below %.200q; pass a whole key, as the scan yields it", bound, key)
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
