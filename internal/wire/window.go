package wire

import "github.com/understudy-rpc/understudy/internal/format"

// A Window counts the messages in one direction of a streaming call for which the receiver has not
// yet given credit. Both directions of ordered and read-only calls follow one rule:
//
//   - The sender may send a message of any size unless its window is full.
//   - The receiver sends a credit, the number of the last message that its application has read, as
//     soon as the window of the read messages needs one.
//
// A sender therefore stays blocked only while more than 128 KiB are unread, which is the most that
// grpc-go accepts with its initial windows. The receiver buffers at most WindowSize and one
// message. Only the application's messages count; headers, credits and the status never wait.
//
// The handler of an ordered call may add one reply to a full window; see the stream flow control
// rule.
//
// The zero value is an empty window.
type Window struct {
	Used int // the sum of the messages' WindowCost
}

const (
	// WindowSize is the cost at which a Window is full, in bytes: 128 KiB and creditSize.
	WindowSize = format.WindowSize
	// creditSize is the cost at which a Window needs a credit, in bytes.
	creditSize = 32 << 10
)

// WindowCost returns how much of a Window a message of size bytes uses. As in gRPC, that includes a
// prefix of five bytes, so empty messages fill a window too.
func WindowCost(size int) int { return size + format.WindowOverhead }

// IsFull reports whether the sender must wait for a credit before it sends the next message.
func (w Window) IsFull() bool { return w.Used >= WindowSize }

// NeedsCredit reports whether a receiver that has read the window's messages must send a credit.
func (w Window) NeedsCredit() bool { return w.Used >= creditSize }
