package executor

import (
	"cmp"
	"context"
	"crypto/sha256"
	"fmt"
	"hash"
	"io"
	"time"

	"google.golang.org/grpc/metadata"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/encoding/protojson"
	"google.golang.org/protobuf/proto"

	"github.com/understudy-rpc/understudy/internal/budget"
	"github.com/understudy-rpc/understudy/internal/tables"
	"github.com/understudy-rpc/understudy/internal/turn"
	"github.com/understudy-rpc/understudy/internal/wire"
	"github.com/understudy-rpc/understudy/orderstate"
	pb "github.com/understudy-rpc/understudy/proto/understudy/v1"
	"github.com/understudy-rpc/understudy/replica/internal/admission"
)

// sampleTimeout limits the calls of a ReadCalls together, because they block the replica.
const sampleTimeout = 2 * time.Second

// ReadCalls is a list of read-only calls whose responses stand for the state in a comparison. An
// empty ReadCalls compares snapshots.
type ReadCalls []readCall

type readCall struct {
	replayedCall
	caller metadata.MD
}

// NewReadCalls validates calls.
func (a *App) NewReadCalls(calls []*pb.ReadCall) (p ReadCalls, err error) {
	for _, c := range calls {
		m := a.methods[c.GetMethod()]
		request := c.GetBinary()
		if m == nil || !m.ReadOnly || m.ClientStreams {
			return nil, fmt.Errorf("%q is not a read-only unary or server-streaming method", c.GetMethod())
		}
		if c.GetJson() != "" {
			requestType, _ := wire.Messages(m.Name)
			message := newMessage(requestType)
			if err = protojson.Unmarshal([]byte(c.GetJson()), message); err == nil {
				request, err = Marshal(message)
			}
			if err != nil {
				return nil, fmt.Errorf("request of %s: %w", m.Name, err)
			}
		}
		p = append(p, readCall{replayedCall{m, request}, wire.MetadataFromProto(c.GetMetadata())})
	}
	return p, nil
}

// Describe names what the i-th hash covers.
func (p ReadCalls) Describe(i int) string {
	if len(p) == 0 {
		return "snapshot"
	}
	return fmt.Sprintf("call %d (%s)", i+1, p[i].method.Name)
}

// Sample is a state that was captured for a comparison.
type Sample struct {
	Executed orderstate.OrderNum
	Digest   uint64 // the sum of the digests up to Executed
	CallErr  error  // of the first call that failed; the hashes include the status codes

	Rows *tables.Snapshot // nil unless the sample is a snapshot

	sums        [][]byte
	fingerprint *fingerprint
}

// Sample runs the calls of p at a time given in Unix microseconds, or takes a snapshot. The caller
// must hold the state lock.
func (m *Machine) Sample(ctx context.Context, p ReadCalls, now int64) (s Sample, err error) {
	_, sums := m.Digests.Newest(false, nil)
	s.Executed = m.Executed()
	s.Digest = sums[0]
	if len(p) == 0 {
		s.Rows = new(m.rows.Capture())
		s.fingerprint, err = m.fingerprint()
		return s, err
	}

	ctx, cancel := context.WithTimeout(ctx, sampleTimeout)
	defer cancel()
	for i, c := range p {
		t := turn.NewRead(c.method.Name, orderstate.OrderInfo{OrderNum: s.Executed, Time: now})
		t.Protocol = m.Protocol()
		caller := metadata.Join(c.caller, metadata.Pairs(wire.GroupKey, string(ownGroup)))
		out := &hashingStream{Turn: t, ctx: metadata.NewIncomingContext(t.ReadContext(ctx), caller),
			request: c.payload, hash: sha256.New()}
		m.app.turns.setExecuting(&c.method.Name)

		// A timeout depends on this replica's speed, so it fails the sample. Any other error is a
		// response, whose code the replicas compare.
		err := c.invoke(m, out)
		if ctx.Err() != nil {
			return s, fmt.Errorf("%s did not end in time (all calls have %v)", p.Describe(i), sampleTimeout)
		}
		if err != nil && s.CallErr == nil {
			s.CallErr = fmt.Errorf("%s: %w", p.Describe(i), err)
		}
		fmt.Fprint(out.hash, status.Code(err))
		s.sums = append(s.sums, out.hash.Sum(nil))
	}
	return s, nil
}

// Sums returns one hash per call, or that of the snapshot. It copies the snapshot to progress,
// whose error aborts it. It must be called at most once, and may run concurrently with later turns.
func (s Sample) Sums(progress io.Writer) ([][]byte, error) {
	if s.fingerprint == nil {
		return s.sums, nil
	}
	sum, err := s.fingerprint.sum(progress)
	return [][]byte{sum}, err
}

// invoke runs the handler. It abandons only a streaming one, which may run concurrently with turns.
func (c *readCall) invoke(m *Machine, out *hashingStream) error {
	app := m.app
	if c.method.IsStreaming() {
		unlimited := admission.NewLedger(budget.Unbounded()).Account(admission.User{})
		select {
		case err := <-m.ServeReadStream(c.method, out.Turn, out, unlimited):
			return err
		case <-out.ctx.Done():
			return out.ctx.Err()
		}
	}
	out.Tx = app.BeginRead(nil)
	return app.RunIsolated(context.Background(), c.method.Name, func() error {
		response, err := c.run(out.ctx)
		if out.Tx != nil {
			err = cmp.Or(out.Tx.Err(), err)
		}
		if err != nil {
			return err
		}
		return out.SendMsg(response)
	})
}

// hashingStream is a grpc.ServerStream that delivers one request and hashes the responses.
type hashingStream struct {
	*turn.Turn
	ctx      context.Context
	request  []byte
	received bool
	hash     hash.Hash
}

func (s *hashingStream) Context() context.Context { return s.ctx }
func (*hashingStream) SetTrailer(metadata.MD)     {}

func (s *hashingStream) RecvMsg(v any) error {
	if s.received {
		return io.EOF
	}
	s.received = true
	return Unmarshal(s.request, v)
}

func (s *hashingStream) SendMsg(v any) error {
	b, err := Marshal(v)
	if err != nil {
		return err
	}
	known := knownFields(v.(proto.Message), b)
	fmt.Fprintln(s.hash, len(known), wire.PortableSum(b))
	s.hash.Write(known)
	return s.ctx.Err()
}
