package simulation

import (
	"context"
	"encoding/json"
	"fmt"
	"strings"
	"sync"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/credentials/insecure"
	"google.golang.org/grpc/metadata"
	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/types/known/wrapperspb"

	"github.com/understudy-rpc/understudy/internal/wire"
	pb "github.com/understudy-rpc/understudy/proto/understudy/v1"
)

// hostile is a client that deliberately violates the wire protocol. Like any client, it has only
// its own session and token. Some of its requests are executed. Other clients must see no effect
// beyond a short delay.
type hostile struct {
	r      *run
	d      rng
	conns  []*grpc.ClientConn // by replica
	ctx    context.Context    // for all of its RPCs
	cancel context.CancelFunc
	wg     sync.WaitGroup

	streams  []stream
	seqNum   uint64 // last sequence number used
	requests int

	mu                           sync.Mutex // guards the fields below
	session, token, group, epoch uint64
}

type stream = grpc.BidiStreamingClient[pb.AttachRequest, pb.AttachResponse]

const (
	hostileHost = "hostile"
	hostileID   = "hostile" // prefix of its request IDs
)

// runHostile runs a hostile client until the faults end.
func (r *run) runHostile() {
	h := &hostile{r: r, d: newRNG(r.plan.Seed, 6)}
	h.ctx, h.cancel = context.WithCancel(r.ctx)
	for i := range r.plan.Replicas {
		conn, err := grpc.NewClient(fmt.Sprintf("passthrough:///replica%d:1", i),
			grpc.WithContextDialer(r.cluster.Network().Dialer(hostileHost)),
			grpc.WithTransportCredentials(insecure.NewCredentials()))
		if err != nil {
			panic(err)
		}
		h.conns = append(h.conns, conn)
	}
	time.Sleep(h.d.between(0, 50*time.Millisecond))
	for r.elapsed() < r.plan.HealAt {
		h.attack()
		time.Sleep(h.d.between(time.Millisecond, 60*time.Millisecond))
	}
	h.cancel()
	for _, conn := range h.conns {
		_ = conn.Close()
	}
	h.wg.Wait()
}

// attack performs one random protocol violation.
func (h *hostile) attack() {
	if h.d.percent(3) || !h.hasSession() {
		h.open()
		return
	}
	acts := []string{"call", "call", "withhold frames", "withhold frames", "withhold frames", "forge frames",
		"orphan frames", "orphan frames", "partial frame", "forge order", "future epoch", "order request flood",
		"future session", "steal session", "close stream"}
	if h.r.plan.StreamWorkers > 0 {
		acts = append(acts, "streams", "streams", "streams", "streams")
	}
	kind := oneOf(h.d, acts...)
	h.r.coverage.add("hostile client: "+kind, 1)
	switch kind {
	case "call": // valid, except that the header misreports the client's progress
		h.call(h.next(), true, false)
	case "withhold frames": // the request goes to the primary but not to the backups
		h.call(h.next(), false, false)
	case "forge frames": // the backups receive a different request than the primary
		h.call(h.next(), true, true)
	case "streams":
		h.attackStreams()
	case "orphan frames": // frames for requests that never reach the primary
		from := h.seqNum + 1 + h.d.Uint64N(1<<20)
		for k := range uint64(1 + h.d.IntN(100)) {
			h.send(h.d.IntN(len(h.conns)),
				&pb.AttachRequest{Frames: []*pb.Frame{h.frame(from+k, "never ordered")}})
		}
	case "partial frame": // only the first chunk of a large frame
		f := h.frame(h.seqNum+1+h.d.Uint64N(100), strings.Repeat("x", 3*wire.ChunkSize))
		h.send(h.d.IntN(len(h.conns)), &pb.AttachRequest{Frames: wire.Chunks(f)[:1]})
	case "forge order": // order entries that the primary never issued
		first := 1 + h.d.Uint64N(1000)
		forged := &pb.Run{Epoch: h.knownEpoch(), EpochFirst: 1 + h.d.Uint64N(first), First: first,
			Count:  1 + h.d.Uint32N(50),
			Sealed: h.nonce()}
		h.send(h.d.IntN(len(h.conns)), &pb.AttachRequest{DestOrderInfo: []*pb.Run{forged}})
	case "future epoch": // acknowledge an epoch that does not exist
		h.send(h.d.IntN(len(h.conns)), &pb.AttachRequest{AcknowledgedEpoch: h.knownEpoch() + h.d.Uint64N(1<<40)})
	case "order request flood":
		for range 1 + h.d.IntN(50) {
			asked := &pb.OrderRequest{Epoch: h.knownEpoch(), HeldUpTo: h.d.Uint64N(1000), Stable: h.d.percent(50)}
			h.send(h.d.IntN(len(h.conns)), &pb.AttachRequest{OrderRequest: asked})
		}
	case "future session": // attach to a session that has not been opened yet
		for range 1 + h.d.IntN(20) {
			h.claim(1 << 40)
		}
	case "steal session": // attach to another client's session
		h.claim(1 + h.d.Uint64N(64))
	case "close stream":
		if n := len(h.streams); n > 0 {
			i := h.d.IntN(n)
			_ = h.streams[i].CloseSend()
		}
	}
}

func (h *hostile) hasSession() bool {
	h.mu.Lock()
	defer h.mu.Unlock()
	return h.session != 0 && len(h.streams) > 0
}

func (h *hostile) knownEpoch() uint64 {
	h.mu.Lock()
	defer h.mu.Unlock()
	return h.epoch
}

// claim tries to attach to a session that this client does not own.
func (h *hostile) claim(session uint64) {
	h.mu.Lock()
	group := h.group
	h.mu.Unlock()
	h.attach(h.d.IntN(len(h.conns)),
		&pb.Hello{ClientProtocol: wire.ClientProtocol(), Nonce: h.nonce(), Session: session, Group: group}, true)
}

func (h *hostile) nonce() []byte {
	b := make([]byte, 16)
	for i := range b {
		b[i] = byte(h.d.Uint32())
	}
	return b
}

// open opens a session, with a stream to each replica.
func (h *hostile) open() {
	nonce := h.nonce()
	h.mu.Lock()
	h.session = 0
	h.mu.Unlock()
	h.seqNum = 0
	h.streams = nil
	primary := hostIndex(h.r.nemesis.host("primary"))
	h.attach(primary, &pb.Hello{ClientProtocol: wire.ClientProtocol(), Nonce: nonce}, true)
	time.Sleep(5 * time.Millisecond) // give the Welcome message time to arrive
	h.mu.Lock()
	session := h.session
	group := h.group
	h.mu.Unlock()
	if session == 0 {
		h.streams = nil
		return
	}
	for i := range h.conns {
		if i != primary {
			hello := &pb.Hello{ClientProtocol: wire.ClientProtocol(), Nonce: nonce, Session: session, Group: group}
			h.attach(i, hello, h.d.percent(70))
		}
	}
}

// attach opens a session stream to replica i. Unless reads is set, it never reads from the stream.
func (h *hostile) attach(i int, hello *pb.Hello, reads bool) {
	s, err := pb.NewConnectionClient(h.conns[i]).Attach(h.ctx)
	if err == nil {
		err = s.Send(&pb.AttachRequest{Hello: hello})
	}
	if err != nil {
		return
	}
	h.streams = append(h.streams, s)
	if reads {
		h.wg.Go(func() { h.read(s) })
	}
}

func (h *hostile) read(s stream) {
	for {
		m, err := s.Recv()
		if err != nil {
			return
		}
		h.mu.Lock()
		if w := m.GetWelcome(); w.GetToken() != 0 {
			h.session = w.GetSession()
			h.token = w.GetToken()
			h.group = w.GetGroup()
			h.epoch = w.GetPrimary().GetEpoch()
		}
		h.epoch = max(h.epoch, m.GetNewEpoch().GetEpoch())
		h.mu.Unlock()
	}
}

// send sends m on one of the session streams. It ignores errors, because the stream may be closed.
func (h *hostile) send(i int, m *pb.AttachRequest) {
	if len(h.streams) > 0 {
		_ = h.streams[i%len(h.streams)].Send(m)
	}
}

func (h *hostile) next() uint64 {
	h.seqNum++
	return h.seqNum
}

// frame returns a frame for the client's session with the given payload.
func (h *hostile) frame(seqNum uint64, message string) *pb.Frame {
	h.mu.Lock()
	defer h.mu.Unlock()
	b, _ := proto.Marshal(wrapperspb.String(message))
	return &pb.Frame{Group: h.group, Session: h.session, SeqNum: seqNum, Outstanding: 1, Method: method, Message: b}
}

// call starts a unary call in the background. With frames set, it also sends the backups the
// request or, with forged set, a different payload.
func (h *hostile) call(seqNum uint64, frames, forged bool) {
	h.requests++
	request, _ := json.Marshal(Request{ID: fmt.Sprintf("%s%d", hostileID, h.requests), Op: "read"})
	if frames {
		text := string(request)
		if forged {
			text = "something else"
		}
		for i := range h.streams {
			h.send(i, &pb.AttachRequest{Frames: []*pb.Frame{h.frame(seqNum, text)}})
		}
	}
	h.mu.Lock()
	header, _ := proto.Marshal(&pb.Header{
		Session: h.session, SeqNum: seqNum, Outstanding: 1 + h.d.Uint64N(seqNum), DestEpoch: h.epoch, Token: h.token,
		HeldUpTo: h.d.Uint64N(1 << 20),
	})
	h.mu.Unlock()
	conn := h.conns[hostIndex(h.r.nemesis.host("primary"))]
	h.wg.Go(func() {
		ctx, cancel := context.WithTimeout(h.ctx, time.Second)
		defer cancel()
		ctx = metadata.AppendToOutgoingContext(ctx, wire.HeaderKey, string(header))
		if conn.Invoke(ctx, method, wrapperspb.String(string(request)), new(wrapperspb.StringValue)) == nil {
			h.r.coverage.add("a hostile client's call was executed", 1)
		}
	})
}
