package archive

import (
	"context"
	"iter"
	"maps"
	"slices"
	"time"

	"google.golang.org/grpc/metadata"

	"github.com/understudy-rpc/understudy/internal/wire"
	"github.com/understudy-rpc/understudy/orderstate"
	pb "github.com/understudy-rpc/understudy/proto/understudy/v1"
)

// Entry is an entry of the log. Read-only calls have none.
//
// Unstable: this serves Understudy's own packages and tests, and may change in any release.
type Entry struct {
	Position
	Kind            orderstate.Kind // orderstate.Request for a unary call or an input of a stream
	Session, SeqNum uint64

	// The next three fields describe the call of a request. For an input of a stream they are
	// empty if the stream was opened before the entries that were read.
	Method    string      // as in "/package.Service/Method"
	Principal string      // empty for an anonymous caller
	Metadata  metadata.MD // what the log holds of it, which may include secrets; do not modify it

	Input   pb.StreamMessageType // 0 unless the entry is an input of a stream
	Message []byte               // the encoded request, or understudy.v1.Command; otherwise empty

	Release     Release // of the primary that accepted the entry
	HasChecksum bool    // a replay can compare its output with the primary's
}

// Entries iterates over the entries of t from the time since to the time until, inclusive. A zero
// time is no bound. It downloads only that period, and holds a few segments in memory.
//
// In place of a damaged or missing segment it yields an error that wraps [ErrDamaged] or
// [ErrMissing], and then continues. Any other error ends the iteration.
func (r *Reader) Entries(ctx context.Context, t Timeline, since, until time.Time) iter.Seq2[Entry, error] {
	return func(yield func(Entry, error) bool) {
		d := r.newDownload(t)
		all, err := d.segmentsSince(ctx, since.UnixMicro())
		if err != nil {
			yield(Entry{}, err)
			return
		}

		bases, err := d.bases(ctx)
		if err != nil {
			yield(Entry{}, err)
			return
		}

		// Keep the segments up to and including the first that ends after until, because that one
		// may still have earlier entries.
		end := Point{Time: until}
		segments := chain(all)
		if i := slices.IndexFunc(segments, func(s segment) bool { return !end.includes(s.last.public()) }); i >= 0 {
			segments = segments[:i+1]
		}

		// A segment that starts after the entry expectedAfter follows a hole. The first segment
		// must reach back to the oldest base. The log before that base may have expired.
		expectedAfter := neededAfter(bases)

		// If the first segment starts before the time since, the caller has asked for no earlier
		// entry, so no hole can precede it.
		if len(segments) > 0 && segments[0].after.time < since.UnixMicro() {
			expectedAfter = segments[0].after.entry
		}

		streams := openStreams{}
		for s := range d.loadAll(ctx, segments) {
			followsHole := s.after.entry > expectedAfter
			if followsHole && !yield(Entry{}, d.missingBefore(s, expectedAfter)) {
				return
			}
			expectedAfter = s.last.entry

			// Continue after a damaged or missing segment, but not after a failure of the store.
			if s.err != nil {
				if !yield(Entry{}, s.err) || !isProblem(s.err) {
					return
				}
			}

			for i := range s.log {
				e := streams.describe(&s.log[i])
				isInRange := !e.Time.Before(since) && end.includes(e.Position)
				if isInRange && !yield(e, nil) {
					return
				}
			}
		}
	}
}

// openStreams holds the first input of each stream, because only that has the method and metadata.
type openStreams map[orderstate.MessageID]Entry

// describe converts an entry of the log to the exported type. It also records the streams that the
// entry opens, and forgets those of an expired session, so it must see the entries in log order.
func (streams openStreams) describe(logged *logEntry) Entry {
	e := Entry{Position: logged.position().public(), Kind: logged.Kind, Session: uint64(logged.Session),
		SeqNum: uint64(logged.SeqNum), Release: logged.release, HasChecksum: logged.checksum != 0}

	switch logged.Kind {
	case orderstate.Command:
		e.Message = logged.message.GetMessage()
	case orderstate.Request:
		streams.describeRequest(&e, logged)
		e.Principal = wire.Principal(e.Metadata)
	case orderstate.Expire: // the session has ended, and its streams with it
		maps.DeleteFunc(streams, func(id orderstate.MessageID, _ Entry) bool { return id.Session == logged.Session })
	}
	return e
}

// describeRequest fills in the method, the metadata and the message of e, which is a unary call or
// an input of a stream. If e opens a stream, it records that in streams for the later inputs.
func (streams openStreams) describeRequest(e *Entry, logged *logEntry) {
	e.Method = logged.message.GetMethod()
	e.Message = logged.message.GetMessage()
	if logged.HasOutcome { // an ordinary handler has run, and its outcome embeds the request
		e.Message = lastField(e.Message, outcomeRequestField)
	}

	input, message, err := wire.ParseInput(e.Message)
	if err != nil {
		// The message is not an input of a stream, so it is a unary call. If its metadata is
		// malformed, e keeps the raw bytes.
		if md, request, err := wire.SplitMetadata(e.Message); err == nil {
			e.Metadata = copyMetadata(md)
			e.Message = request
		}
		return
	}

	e.Input = input.Type
	e.Message = message
	if opensStream := input.Stream == 0; opensStream {
		e.Metadata = copyMetadata(input.Caller)
		streams[logged.Message()] = Entry{Method: e.Method, Metadata: e.Metadata}
		return
	}

	// A later input names its stream by the sequence number of the input that opened it. If that
	// input precedes the entries that were read, the method and the metadata stay empty.
	opening := streams[orderstate.MessageID{Session: logged.Session, SeqNum: input.Stream}]
	e.Method = opening.Method
	e.Metadata = opening.Metadata
}

// copyMetadata returns a copy of md for the user. Package wire shares the original, so a change
// to it could alter the principal of a call at a replica in this process.
func copyMetadata(md metadata.MD) metadata.MD {
	if md == nil {
		return nil
	}
	return md.Copy()
}
