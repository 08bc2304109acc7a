package stock

import (
	"fmt"
	"strings"
	"testing"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/metadata"
	"google.golang.org/protobuf/types/known/wrapperspb"

	"github.com/understudy-rpc/understudy/internal/wire"
	"github.com/understudy-rpc/understudy/journal"
	"github.com/understudy-rpc/understudy/replica"
	"github.com/understudy-rpc/understudy/understudytest"
)

func TestKeyReplaysTheReplyToAnyClient(t *testing.T) {
	run(t, func(t *testing.T) {
		c := newLedgers(t)
		for i, conn := range []*grpc.ClientConn{c.DialStock("a", []int{0}), c.DialStock("b", []int{1}), c.Dial("c")} {
			var header, trailer metadata.MD
			add := func(in string) string {
				return invoke(withMetadata(key, in), conn, "/stock.Ledger/Add", wrapperspb.String(in),
					grpc.Header(&header), grpc.Trailer(&trailer))
			}
			expect(t, add("metadata"), "1")
			expect(t, fmt.Sprint(header["head"], trailer["tail"]), "[1] [1]")
			expect(t, fmt.Sprint(len(trailer["idempotent-replayed"])), fmt.Sprint(min(i, 1)))
			expect(t, add("fail"), "Unavailable")
			expect(t, fmt.Sprint(trailer["grpc-retry-pushback-ms"]), "[-1]")
			if got := add("large"); i > 0 {
				expect(t, got, "FailedPrecondition")
			}
			expect(t, call(conn, "Add", "other", key, "metadata"), "InvalidArgument")
			expect(t, call(conn, "Add", "a", key, ""), "InvalidArgument")
			expect(t, call(conn, "Add", "a", key, "k", key, "l"), "InvalidArgument")
			expect(t, call(conn, "Add", "a", key, strings.Repeat("k", 256)), "InvalidArgument")
			expect(t, call(conn, "Count", "", key, "metadata"), "3//")
		}
		expect(t, linesAt(c, 2), ":metadata :fail :large")
	})
}

func TestKeyScopeAndFingerprint(t *testing.T) {
	run(t, func(t *testing.T) {
		conn := newLedgers(t, withOptions(replica.WithRequiredIdempotencyKey())).DialStock("client", []int{1})
		expect(t, call(conn, "Add", "a"), "InvalidArgument")
		expect(t, call(conn, "Add", "a", key, "k"), "1")
		expect(t, call(conn, "Add", "a", key, "k", "user", "ada"), "2")
		expect(t, call(conn, "Add", "a", wire.CallIDKey, "k"), "1")
		expect(t, call(conn, "Notify", "a", key, "k"), "InvalidArgument")
		var reencoded wire.Raw
		reencoded.Init([]byte("\n\x01x\n\x01a")) // the last value of a field counts
		expect(t, invoke(withMetadata(key, "k"), conn, "/stock.Ledger/Add", &reencoded), "1")
		expect(t, exchange(open(t, conn, "/stock.Ledger/AddEach", key, "s"), "b"), "3")
		second := open(t, conn, "/stock.Ledger/AddEach", key, "s")
		expect(t, exchange(second, "b"), "Aborted")
		if header, _ := second.Header(); header != nil {
			t.Errorf("the refusal has the header %v, which would disable retries", header)
		}
	})
}

func TestKeyNeedsAScope(t *testing.T) {
	run(t, func(t *testing.T) {
		conn := understudytest.New(t, 1, registerLedger).Dial("client")
		expect(t, call(conn, "Add", "a", key, "k"), "FailedPrecondition")
	})
}

func TestRetryAfterTheEntryDiesExecutesOnce(t *testing.T) {
	for entry := range 2 {
		t.Run(fmt.Sprint("replica", entry), func(t *testing.T) {
			run(t, func(t *testing.T) {
				c := newLedgers(t)
				conn := c.DialStock("client", []int{entry, 2}, withRetries)
				result := async(func() string { return call(conn, "Add", "slow", key, "k") })
				time.Sleep(100 * time.Millisecond)
				c.Kill(entry)
				expect(t, <-result, "1")
				expect(t, linesAt(c, 2), ":slow")
			})
		})
	}
}

func TestKeysSurviveJoinsAndPowerCuts(t *testing.T) {
	run(t, func(t *testing.T) {
		c := newLedgers(t, understudytest.Journals(journal.Sync))
		conn := c.DialStock("client", []int{1})
		expect(t, call(conn, "Add", "a", key, "checkpointed"), "1")
		c.Start(c.AddReplica())
		c.AwaitInSync(4)
		expect(t, call(conn, "Add", "b", key, "logged"), "2")
		c.PowerCut(0, 1, 2, 3)
		for i := range 4 {
			c.Start(i)
		}
		c.Primary()
		c.AwaitInSync(4)
		conn = c.DialStock("restarted", []int{3})
		expect(t, call(conn, "Add", "a", key, "checkpointed")+call(conn, "Add", "b", key, "logged"), "12")
		expect(t, linesAt(c, 3), ":a :b")
	})
}
