package grpcprobe

import "strings"

// Only the text of a ResourceExhausted status shows that gRPC has rejected a message for its size.

// IsSendLimit reports whether text describes a message that exceeds its sender's limit.
func IsSendLimit(text string) bool {
	return strings.HasPrefix(text, "trying to send message larger than max")
}

// IsReceiveLimit reports whether text describes a message that exceeds its receiver's limit.
func IsReceiveLimit(text string) bool {
	return strings.HasPrefix(text, "grpc: ") && strings.Contains(text, " larger than max ")
}
