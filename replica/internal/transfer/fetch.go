package transfer

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"io"

	"google.golang.org/grpc"

	"github.com/understudy-rpc/understudy/internal/wire"
	pb "github.com/understudy-rpc/understudy/proto/understudy/v1"
	"github.com/understudy-rpc/understudy/replica/internal/wal"
)

// Fetch stages a donor's checkpoint. While non-resumable streams block the donor, onBlocked is
// called every second with their method, and may return an error to abort.
func (st *Stager) Fetch(
	ctx context.Context, timer *StallTimer, donor pb.PeerClient, req *pb.FetchCheckpointRequest,
	onBlocked func(method string) error,
) (*Staged, error) {
	return st.Stage(func(w io.Writer) error {
		stream, err := donor.FetchCheckpoint(ctx, req, grpc.CallContentSubtype(wire.CodecName))
		for resp := new(pb.FetchCheckpointResponse); err == nil; {
			if err := stream.RecvMsg(resp); err != nil {
				return streamError(ctx, err)
			}
			timer.Reset()
			if method := resp.GetBlockingMethod(); method != "" {
				err = onBlocked(method)
			} else {
				st.Fetched.Add(int64(len(resp.GetChunk())))
				_, err = w.Write(resp.GetChunk())
			}
		}
		return err
	})
}

// maxRecordSize limits the memory that a donor can make FetchLog hold. The largest valid record has
// one request of the maximum size.
const maxRecordSize = 2 * wire.MaxMessage

// FetchLog passes the records of a donor's journal to add, until they end or add fails. A
// concurrent checkpoint of the donor may remove some of them, so add must check for gaps.
func FetchLog(
	ctx context.Context, timer *StallTimer, donor pb.PeerClient, req *pb.FetchLogRequest, add func(wal.Record) error,
) error {
	ctx, cancel := context.WithCancel(ctx)
	defer cancel()
	stream, err := donor.FetchLog(ctx, req)
	if err != nil {
		return err
	}
	var encoded []byte
	for {
		resp, err := stream.Recv()
		if err != nil {
			return streamError(ctx, err)
		}
		timer.Reset()
		if len(encoded)+len(resp.GetRecord()) > maxRecordSize {
			return fmt.Errorf("replica: fetch the log: a record exceeds %d bytes", maxRecordSize)
		}
		encoded = append(encoded, resp.GetRecord()...)
		if resp.GetContinued() {
			continue
		}

		record, err := wal.Decode(encoded)
		encoded = nil // the record retains it
		if err == nil {
			err = add(record)
		}
		if err != nil {
			return err
		}
	}
}

// streamError returns why a stream has failed, or nil if err is its regular end.
func streamError(ctx context.Context, err error) error {
	if errors.Is(err, io.EOF) {
		return nil
	}
	return cmp.Or(context.Cause(ctx), err)
}
