package grpcprobe

import (
	"fmt"
	"strings"
)

// Only the text of a ResourceExhausted status shows that gRPC has rejected a message for its size.

// IsSendLimit reports whether text describes a message that exceeds its sender's limit.
func IsSendLimit(text string) bool {
	return strings.HasPrefix(text, "trying to send message larger than max")
}

// IsReceiveLimit reports whether text describes a message that exceeds its receiver's limit.
func IsReceiveLimit(text string) bool {
	return strings.HasPrefix(text, "grpc: ") && strings.Contains(text, " larger than max ")
}

// MatchesLimit reports whether the text of a size error names the given limit, in bytes.
func MatchesLimit(text string, limit int) bool {
	return strings.HasSuffix(strings.TrimSuffix(text, ")"), fmt.Sprintf(" %d", limit))
}

// MatchesSize reports whether the text of a size error can be about a message that has size bytes,
// and transmitted bytes after compression.
func MatchesSize(text string, size, transmitted int) bool {
	cause, numbers, _ := strings.Cut(text, " larger than max ")
	var reported, limit int
	_, err := fmt.Sscanf(numbers, "(%d vs. %d)", &reported, &limit)
	if !strings.HasSuffix(cause, "after decompression") {
		return err == nil && reported == transmitted
	}
	if err != nil { // gRPC stops decompressing at the limit, so it may report only that
		_, err = fmt.Sscanf(numbers, "%d", &limit)
	}
	return err == nil && size > limit
}
