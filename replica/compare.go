package replica

import (
	"context"
	"errors"
	"fmt"
	"strings"

	"google.golang.org/grpc/metadata"
	"google.golang.org/protobuf/proto"

	"github.com/understudy-rpc/understudy/internal/wire"
	pb "github.com/understudy-rpc/understudy/proto/understudy/v1"
)

// ReadCall is a call of a read-only unary or server-streaming method, for [Replica.Compare]. Its
// responses must depend only on the state, the request and understudy.Now. It passes through the
// replicated interceptors, but not through the server's.
type ReadCall struct {
	Method   string        // "/package.Service/Method"
	Request  proto.Message // nil for an empty request
	Metadata metadata.MD   // the handler's incoming metadata
}

// ErrDiverged is wrapped by the error of [Replica.Compare] if a backup differs from the primary.
var ErrDiverged = errors.New("replica: state differs from the primary's")

// Compare checks that every in-sync backup has the same state as this replica, which must be the
// primary, at one order number. It finds divergence that no reply of a writing call has revealed.
// It only reports: no replica is quarantined or repaired.
//
// Without calls it compares snapshots, which must encode equal states as equal bytes. Otherwise it
// runs the calls on every replica and compares the responses. The calls must succeed on the primary
// and end within 2 s together. Writing calls wait for them, as they do for Snapshot.
//
// Compare returns nil only if there are backups and all are equal. The error names each backup that
// differs (see [ErrDiverged]) or could not be compared, as a passive one cannot.
func (r *Replica) Compare(ctx context.Context, calls ...ReadCall) error {
	var encoded []*pb.ReadCall
	for _, c := range calls {
		request, err := proto.Marshal(c.Request)
		if err != nil {
			return fmt.Errorf("replica: Compare: %w", err)
		}
		encoded = append(encoded, &pb.ReadCall{Method: c.Method, Request: &pb.ReadCall_Binary{Binary: request},
			Metadata: wire.MetadataToProto(c.Metadata)})
	}
	resp, err := r.node.Compare(ctx, encoded)
	if err != nil {
		return fmt.Errorf("replica: Compare: %w", err)
	}
	var errs []error
	for _, b := range resp.GetBackups() {
		if b.GetError() != "" {
			errs = append(errs, fmt.Errorf("replica: Compare: %s: %s", b.GetName(), b.GetError()))
		} else if len(b.GetDifferences()) > 0 {
			errs = append(errs, fmt.Errorf("%w: %s at entry %d: %s", ErrDiverged, b.GetName(), resp.GetOrderNum(),
				strings.Join(b.GetDifferences(), ", ")))
		}
	}
	return errors.Join(errs...)
}
