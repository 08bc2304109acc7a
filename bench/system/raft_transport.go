package system

import (
	"bufio"
	"context"
	"encoding/binary"
	"fmt"
	"io"
	"net"
	"sync"
	"time"

	"go.etcd.io/raft/v3/raftpb"
	"google.golang.org/protobuf/proto"

	"github.com/understudy-rpc/understudy/bench/control"
	"github.com/understudy-rpc/understudy/bench/meter"
)

// raftTransport sends length-prefixed Raft messages over one TCP connection per peer and direction.
// It drops messages that it cannot send, which Raft tolerates.
type raftTransport struct {
	received chan *raftpb.Message
	queues   map[uint64]chan *raftpb.Message // by destination node ID

	meter   *meter.Meter
	lis     net.Listener
	ctx     context.Context // canceled by close
	cancel  context.CancelFunc
	running sync.WaitGroup
}

const (
	maxWireMessage = 64 << 20
	redialAfter    = 20 * time.Millisecond
	wireBuffer     = 64 << 10
)

func newRaftTransport(m *meter.Meter, lis net.Listener, self control.Peer, all []control.Peer) *raftTransport {
	t := &raftTransport{received: make(chan *raftpb.Message, raftQueue), queues: map[uint64]chan *raftpb.Message{},
		meter: m, lis: lis}
	t.ctx, t.cancel = context.WithCancel(context.Background())
	for _, p := range all {
		if p.ID != self.ID {
			queue := make(chan *raftpb.Message, raftQueue)
			t.queues[p.ID] = queue
			t.running.Go(func() { t.sendLoop(p.Addr, queue) })
		}
	}
	t.running.Go(t.accept)
	return t
}

// send queues m. It returns false if the queue is full.
func (t *raftTransport) send(m *raftpb.Message) bool {
	select {
	case t.queues[m.GetTo()] <- m:
		return true
	default:
		return false
	}
}

// sendLoop sends one peer's queue, reconnecting after errors.
func (t *raftTransport) sendLoop(addr string, queue <-chan *raftpb.Message) {
	for t.ctx.Err() == nil {
		conn, err := t.meter.DialPeer(t.ctx, addr)
		if err == nil {
			stop := context.AfterFunc(t.ctx, func() { conn.Close() })
			t.write(conn, queue)
			stop()
			conn.Close()
		}
		select {
		case <-t.ctx.Done():
		case <-time.After(redialAfter):
		}
	}
}

// write sends queued messages until an error occurs. It flushes whenever the queue is empty.
func (t *raftTransport) write(conn net.Conn, queue <-chan *raftpb.Message) {
	out := bufio.NewWriterSize(conn, wireBuffer)
	var b []byte
	for {
		var m *raftpb.Message
		select {
		case m = <-queue:
		case <-t.ctx.Done():
			return
		}
		var err error
		if b, err = (proto.MarshalOptions{}).MarshalAppend(append(b[:0], 0, 0, 0, 0), m); err != nil {
			return
		}
		binary.BigEndian.PutUint32(b, uint32(len(b)-4))
		if _, err = out.Write(b); err == nil && len(queue) == 0 {
			err = out.Flush()
		}
		if err != nil {
			return
		}
	}
}

func (t *raftTransport) accept() {
	for {
		conn, err := t.lis.Accept()
		if err != nil {
			return
		}
		t.running.Go(func() {
			defer context.AfterFunc(t.ctx, func() { conn.Close() })()
			defer conn.Close()
			_ = t.read(conn)
		})
	}
}

// read delivers incoming messages until the connection closes.
func (t *raftTransport) read(conn net.Conn) error {
	in := bufio.NewReaderSize(conn, wireBuffer)
	var length [4]byte
	for {
		if _, err := io.ReadFull(in, length[:]); err != nil {
			return err
		}
		n := binary.BigEndian.Uint32(length[:])
		if n > maxWireMessage {
			return fmt.Errorf("message too large: %d bytes", n)
		}
		b := make([]byte, n)
		if _, err := io.ReadFull(in, b); err != nil {
			return err
		}
		m := new(raftpb.Message)
		if err := proto.Unmarshal(b, m); err != nil {
			return err
		}
		select {
		case t.received <- m:
		case <-t.ctx.Done():
			return nil
		}
	}
}

func (t *raftTransport) close() {
	t.cancel()
	t.lis.Close()
	t.running.Wait()
}
