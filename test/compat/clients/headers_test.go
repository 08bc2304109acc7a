//go:build unix

package clients

import (
	"context"
	"errors"
	"fmt"
	"strings"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/metadata"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/types/known/wrapperspb"
)

// reject fails with the values of the named metadata entry as its details.
func (*service) reject(ctx context.Context, name text) (text, error) {
	value := strings.Join(metadata.ValueFromIncomingContext(ctx, name.Value), ",")
	st, err := status.New(codes.InvalidArgument, "rejected").WithDetails(wrapperspb.String(value))
	if err != nil {
		return nil, err
	}
	return nil, st.Err()
}

// checkHeaders verifies that a route passes metadata and error details, which are HTTP headers.
func checkHeaders(ctx context.Context, route, addrs string) error {
	conn, err := dial(addrs)
	if err != nil {
		return err
	}
	defer conn.Close()
	var errs []error
	for _, entry := range []struct {
		name string
		size int
	}{{"room-id", 1}, {"room_id", 1}, {"room.id", 1}, {"token", 4 << 10}, {"token", 32 << 10}} {
		value := strings.Repeat("x", entry.size)
		st := status.Convert(conn.Invoke(metadata.AppendToOutgoingContext(ctx, entry.name, value),
			"/clients.Ledger/Reject", wrapperspb.String(entry.name), new(wrapperspb.StringValue)))
		var got text
		if details := st.Details(); len(details) == 1 {
			got, _ = details[0].(text)
		}
		if st.Code() != codes.InvalidArgument || got.GetValue() != value {
			errs = append(errs, fmt.Errorf("%s: %d bytes of metadata %s: got %v (%q) with %d bytes of details",
				route, entry.size, entry.name, st.Code(), st.Message(), len(got.GetValue())))
		}
	}
	return errors.Join(errs...)
}
