package member

import (
	"fmt"
	"testing"

	"github.com/understudy-rpc/understudy/internal/wire"
	"github.com/understudy-rpc/understudy/orderstate"
	"github.com/understudy-rpc/understudy/replica/internal/rules/membership"
)

// The log can hold more than a backup's send queue, and the primary may queue all of it at once.
func TestBurstOfMessagesDoesNotOverflowTheSendQueue(t *testing.T) {
	t.Parallel()
	const maxQueued = 1 << 20
	for _, size := range []int{1 << 10, maxQueued / 2, maxQueued + 1} {
		t.Run(fmt.Sprint(size, " bytes"), func(t *testing.T) {
			m := newTestPrimary(t)
			m.seal = wire.NewSeal(make([]byte, secretSize))
			pr := m.primary()
			closed := func(err error) { t.Fatalf("stream closed: %v", err) }
			bs := addBackupStream(m, "backup", membership.InSync, closed)
			bs.maxQueued = maxQueued
			count := 3 * maxQueued / size
			for range count {
				pr.orderCommand(make([]byte, size), pr.now())
			}
			pr.SendNull()

			parts, last := bs.Next()
			var assembler messageAssembler
			var received orderstate.OrderNum // a command's session is its order number
			for part := range parts {
				if !fitsInChunk(part) || len(part.GetSourceOrderInfo()) > 0 {
					t.Fatal("a part exceeds a chunk or has order entries")
				}
				for _, chunk := range part.GetMessages() {
					message, err := assembler.add(chunk)
					if err != nil {
						t.Fatal(err)
					}
					if message != nil && orderstate.OrderNum(message.GetSession()) == received+1 {
						received++
					}
				}
			}
			if int(received) != count || len(last.GetSourceOrderInfo()) == 0 {
				t.Errorf("got %d messages in order and then %d runs, want %d messages and their order",
					received, len(last.GetSourceOrderInfo()), count)
			}
		})
	}
}
