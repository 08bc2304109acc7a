package executor

import (
	"strings"
	"testing"

	"github.com/understudy-rpc/understudy/replica/internal/rules/verify"
	"github.com/understudy-rpc/understudy/replica/internal/state/replies"
)

func TestChecksumOfReply(t *testing.T) {
	of := func(payload string) uint64 {
		var d stepOutput
		d.addReply(&replies.Reply{Payload: []byte(payload)})
		return d.checksum(false)
	}
	if got, want := of("ann bob"), uint64(0xb1671c792370dc81); got != want {
		t.Errorf("checksum = %#x, want %#x: existing journals would fail verification", got, want)
	}
	if a, b := of("ann bob"), of("bob ann"); a == b || !verify.Reordered(a, b) {
		t.Errorf("checksums of reordered replies = %#x and %#x, want them different but Reordered", a, b)
	}
	long := strings.Repeat("x", 20<<10)
	if verify.Reordered(of("19"+long), of("28"+long)) || !verify.Reordered(of("19"+long), of(long+"19")) {
		t.Error("the checksum of a large reply ignores its content, or depends on the order")
	}
	if verify.Reordered(of("19"), of("28")) {
		t.Error("different replies count as reordered")
	}
}

// Two lists of pairs in different orders could be one map, but not between replicas of one build.
func TestDigestCoversTheOrderOfPairs(t *testing.T) {
	const ann, bob = "\x0a\x05\x0a\x03ann", "\x0a\x05\x0a\x03bob"
	var a, b stepOutput
	a.addReply(&replies.Reply{Payload: []byte(ann + bob)})
	b.addReply(&replies.Reply{Payload: []byte(bob + ann)})
	if a.digest == b.digest {
		t.Errorf("both digests are %+v", a.digest)
	}
}
