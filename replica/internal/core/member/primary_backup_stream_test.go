package member

import (
	"fmt"
	"slices"
	"testing"

	"google.golang.org/grpc/codes"

	"github.com/understudy-rpc/understudy/internal/wire"
	"github.com/understudy-rpc/understudy/orderstate"
	pb "github.com/understudy-rpc/understudy/proto/understudy/v1"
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

// The log may be compacted while messages are queued by ID. The sender then skips them, so it must
// compact only those that the peer has.
func TestSenderSkipsOnlyMessagesThatThePeerHas(t *testing.T) {
	t.Parallel()
	const count = 4
	for name, stage := range map[string]membership.Stage{"backup": membership.InSync, "joiner": membership.Empty} {
		for held := range orderstate.OrderNum(count + 1) {
			t.Run(fmt.Sprintf("%s has %d", name, held), func(t *testing.T) {
				m := newTestPrimary(t)
				m.seal = wire.NewSeal(make([]byte, secretSize))
				pr := m.primary()
				bs := addBackupStream(m, name, stage, func(err error) { t.Fatalf("stream closed: %v", err) })
				bs.maxQueued = wire.ChunkSize // each message exceeds half of it
				for range count {
					o, _ := pr.orderCommand(make([]byte, wire.ChunkSize/2+1), pr.now())
					m.skip(o)
					pr.Backups.queueMessage(bs, o.Message())
				}
				if len(bs.deferred) != count {
					t.Fatalf("%d messages are queued by ID, want %d", len(bs.deferred), count)
				}

				stable := held
				if bs.isJoining() { // the stable point does not wait for a joiner
					stable = count
					bs.report(membership.Report{Received: held, Sent: count})
				}
				if _, err := pr.state.Acknowledge("backup", pr.Epoch, stable); err != nil {
					t.Fatal(err)
				}
				m.compactLog()

				var got, want []orderstate.OrderNum // a command's session is its order number
				for ids := bs.deferred; len(ids) > 0; {
					messages, rest := bs.readMessages(ids)
					for _, message := range messages {
						got = append(got, orderstate.OrderNum(message.GetSession()))
					}
					ids = rest
				}
				for k := held + 1; k <= count; k++ {
					want = append(want, k)
				}
				if !slices.Equal(got, want) {
					t.Errorf("got the messages %v, want %v", got, want)
				}
			})
		}
	}
}

// An acknowledgement can arrive between the end of a handover and the end of its stream. A backup
// that believed itself evicted would restart, and leave the successor below its floor.
func TestLateMessageDoesNotEvictBackup(t *testing.T) {
	t.Parallel()
	for name, end := range map[string]func(*State, *BackupStream){
		"role has ended":     func(m *State, _ *BackupStream) { m.role = new(backup) },
		"stream was removed": func(_ *State, bs *BackupStream) { bs.Primary.Backups.discard(bs) },
	} {
		t.Run(name, func(t *testing.T) {
			m := newTestPrimary(t)
			bs := addBackupStream(m, "backup", membership.InSync, func(error) {})
			end(m, bs)

			_, err := bs.Receive(new(pb.ReplicateRequest))
			wantCode(t, err, codes.Unavailable)
		})
	}
}
