package simulation

import (
	"encoding/json"
	"hash/fnv"
	"strings"

	"google.golang.org/grpc/codes"

	"github.com/understudy-rpc/understudy/test/harness/sizes"
)

// maxSize leaves room for the rest of a message below gRPC's default limit. The differential suite
// tests that limit, and here no call may fail because of it.
const maxSize = sizes.DefaultLimit - 16<<10

// maxStoredReply is the largest reply that the simulation asks for with an idempotency key. The
// group stores none above 64 KiB.
const maxStoredReply = 60 << 10

// drawSizes gives some plans the range of sizes that the differential suite uses.
func (p *Plan) drawSizes() {
	p.SizedPct = oneOf(newRNG(p.Seed, 4900), 0, 0, 0, 5, 20)
}

// resize gives some requests, and some replies, a size next to a threshold. The sizes depend only
// on the seed and the request's ID, so that they do not disturb the other random choices.
func (p Plan) resize(r Request) Request {
	id := fnv.New64a()
	_, _ = id.Write([]byte(r.ID))
	d := newRNG(p.Seed, id.Sum64())
	if d.percent(p.SizedPct) {
		r.ReplySize = min(sizes.Draw(d.Rand), maxSize)
	}
	if d.percent(p.SizedPct) {
		r.Pad = ""
		missing := min(sizes.Draw(d.Rand), maxSize) - len(text(r))
		r.Pad = strings.Repeat("x", max(0, missing))
	}
	return r
}

// hasReplyNearLimit reports whether c is a write whose reply, at any level, waits for the backups
// because of its size; see understudy.Level.
func (c Call) hasReplyNearLimit() bool {
	const nearLimit = 3639 << 10 // the library's threshold, less 1 KiB for the reply's encoding
	return !c.Request.Read && c.Request.ReplySize > nearLimit
}

// maxStatusSize is the documented size above which a status loses its details.
const maxStatusSize = 1 << 20

// hasShortenedStatus reports whether the handler has failed with a reply in its status that the
// library had to drop. The call then shows nothing about its result.
func (c Call) hasShortenedStatus() bool {
	const overhead = 256 // at most what a status adds to the reply in its details
	isOversized := c.Request.ReplySize+overhead > maxStatusSize
	return isOversized && c.Code == codes.FailedPrecondition && strings.Contains(c.Err.Error(), "understudy: shortened")
}

// wasAnswered reports whether the caller has received the handler's result.
func (c Call) wasAnswered() bool {
	return c.Outcome == Accepted || c.hasShortenedStatus() || c.wasDeclined() || c.wasMasked()
}

// withoutPad empties the field Pad of an encoded Request. No handler reads it, and parsing it took
// a tenth of the simulation's time. Anything but padding stays, so damage still reaches the parser.
func withoutPad(encoded string) []byte {
	const field = `"Pad":"`
	before, after, found := strings.Cut(encoded, field)
	if !found {
		return []byte(encoded)
	}
	return []byte(before + field + strings.TrimLeft(after, "x"))
}

// padTo appends filler to s until it has size bytes.
func padTo(s string, size int, filler string) string {
	return s + strings.Repeat(filler, max(0, size-len(s)))
}

// outputPadding enlarges the outputs without a size of their own, so that they quickly fill the
// flow control window.
var outputPadding = strings.Repeat("y", 2500)

// padOutput pads the encoding of an Output.
func padOutput(encoded string) string {
	var out Output
	hasSize := strings.Contains(encoded, `"Size"`) && json.Unmarshal([]byte(encoded), &out) == nil && out.Size != 0
	if !hasSize {
		return encoded + outputPadding
	}
	return padTo(encoded, out.Size, "y")
}
