package executor

import (
	"context"
	"crypto/sha256"
	"fmt"
	"io"

	"github.com/understudy-rpc/understudy/internal/wire"
	pb "github.com/understudy-rpc/understudy/proto/understudy/v1"
)

// fingerprint is the state that determines future turns, captured for comparison with another
// replica: the service's snapshot, the replicated tables, parked turns and open streaming calls.
//
// Unlike a Snapshot, it can be taken while any streaming call is open.
type fingerprint struct {
	app     *App
	tables  []func(io.Writer)
	library []byte // parked turns and streaming calls
	write   func(io.Writer) error
}

// fingerprint captures the current state. The caller must hold the state lock.
func (m *Machine) fingerprint() (f *fingerprint, err error) {
	f = &fingerprint{app: m.app}
	for _, table := range m.replicated {
		f.tables = append(f.tables, table.Hash())
	}
	var parked pb.CheckpointHeader
	if err := m.saveParked(&parked); err != nil {
		return nil, err
	}
	for _, t := range parked.GetParkedTurns() {
		f.library = fmt.Appendln(f.library, t.GetOrderNum(), t.GetStep(), t.GetEffectsDigest())
	}
	for _, st := range m.streams.all() {
		if st.out.hasEnded() {
			continue
		}
		var local []byte
		if st.resume.state != nil {
			local, _ = Marshal(st.resume.state) // ignore the error: a snapshot could not include this value either
			local = fmt.Append(knownFields(st.resume.state, local), wire.PortableSum(local))
		}

		// A restore queues the request of a server stream again, and a resumed handler need not
		// receive it. Counting it would make a replica differ only because it has joined later.
		queued := 0
		if st.Method.ClientStreams {
			queued = len(st.in.queue)
		}
		f.library = fmt.Appendln(f.library, st.openedAt, queued, st.out.count(), sha256.Sum256(local))
	}
	if m.app.HasTables() {
		f.write = m.rows.Hash()
		return f, nil
	}
	f.write, err = m.app.snapshot()
	return f, err
}

// sum returns the SHA-256 hash of the state, and copies the hashed bytes to progress, whose error
// aborts it. It must be called at most once, and may run concurrently with later turns.
func (f *fingerprint) sum(progress io.Writer) ([]byte, error) {
	h := sha256.New()
	h.Write(f.library)
	for _, write := range f.tables {
		write(h)
	}
	err := f.app.RunIsolated(context.Background(), "writing a snapshot", func() error {
		return f.write(io.MultiWriter(h, progress))
	})
	return h.Sum(nil), err
}

// AdoptDigest continues the sum of the reply digests from another replica's sum at the last
// executed entry, so that earlier mismatches are not reported again. The caller must hold the state
// lock.
func (m *Machine) AdoptDigest(sum uint64) { m.Digests.reset(m.Executed(), sum) }

// count returns the number of outputs that the call has produced.
func (out *sendQueue) count() uint64 {
	out.mu.Lock()
	defer out.mu.Unlock()
	return out.acked + uint64(len(out.outputs))
}
