package executor

import (
	spb "google.golang.org/genproto/googleapis/rpc/status"
	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/reflect/protoregistry"

	"github.com/understudy-rpc/understudy/internal/wire"
	"github.com/understudy-rpc/understudy/replica/internal/state/replies"
)

// A release cannot clear a field that it has removed, so a reply that contains a row would carry
// that field to the client. The functions in this file remove it from what leaves the replica, if
// its number is reserved. Rows keep the field for a rollback. Digests and idempotency records keep
// it too, so that all releases agree on them.

// Redact returns an encoded response of m without its reserved fields.
func (m *Method) Redact(response []byte) []byte {
	t := m.reply
	if returned := m.returned.Load(); returned != nil {
		t = *returned
	}
	if t == nil {
		return response
	}
	return wire.WithoutReserved(t.Descriptor(), response)
}

// RedactReply returns the reply for the caller: r itself, or a copy whose response and error
// details lack their reserved fields.
//
// If the error reports an oversized reply, and a failure of the method rolls back its writes
// (rollsBack), the copy also says that the writes were discarded. The logged text cannot say so,
// because it must match what earlier releases have logged.
func (m *Method) RedactReply(r *replies.Reply) *replies.Reply {
	payload := m.Redact(r.Payload)
	status := redactDetails(r.Status)
	if m.rollsBack {
		status = replies.WithRollbackText(status, m.Name)
	}

	// Redaction only removes bytes, and each step returns its argument if it changes nothing.
	if len(payload) == len(r.Payload) && status == r.Status {
		return r
	}

	redacted := *r // the reply log shares r
	redacted.Payload = payload
	redacted.Status = status
	return &redacted
}

// redactDetails returns s, or a copy whose details lack their reserved fields. s may be nil.
func redactDetails(s *spb.Status) *spb.Status {
	redacted := s
	for i, detail := range s.GetDetails() {
		t, err := protoregistry.GlobalTypes.FindMessageByURL(detail.GetTypeUrl())
		if err != nil {
			continue
		}
		value := wire.WithoutReserved(t.Descriptor(), detail.GetValue())
		if len(value) == len(detail.GetValue()) {
			continue
		}

		if redacted == s {
			redacted = proto.CloneOf(s)
		}
		redacted.Details[i].Value = value
	}
	return redacted
}
