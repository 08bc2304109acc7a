package record

import (
	"encoding/json"
	"fmt"
	"strconv"
)

func encodeHex(n uint64) string { return strconv.FormatUint(n, 16) }

func decodeHex(s string) (uint64, error) {
	n, err := strconv.ParseUint(s, 16, 64)
	if err != nil || encodeHex(n) != s {
		return 0, fmt.Errorf("%.40q is not lower-case hexadecimal without leading zeros", s)
	}
	return n, nil
}

func encode(v any) string {
	b, err := json.Marshal(v)
	if err != nil {
		panic(err) // strings and an int always marshal
	}
	return string(b)
}
