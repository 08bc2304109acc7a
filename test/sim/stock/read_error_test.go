package stock

import (
	"context"
	"fmt"
	"testing"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/metadata"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/types/known/wrapperspb"

	"github.com/understudy-rpc/understudy/internal/wire"
	"github.com/understudy-rpc/understudy/understudytest"
)

func TestReadErrorThatLooksLikeABrokenConnectionIsFinal(t *testing.T) {
	run(t, func(t *testing.T) {
		fail := func(ctx context.Context) error {
			panicAt(ctx, "panic")
			if isFaulty(ctx, "unknown") {
				return status.Error(codes.Unknown, "as for a plain Go error")
			}
			return status.Error(codes.Unavailable, "try again")
		}
		c := newBareLedgers(t, understudytest.ServerOptions(checkThenAuthenticate(fail)...))

		for entry := range 2 {
			conn := c.DialStock("client", []int{entry})
			for fault, want := range map[string]string{
				"unknown": "Unknown [-1]", "panic": "Internal [-1]", "temporary": "Unavailable []",
			} {
				var trailer metadata.MD
				got := invoke(withMetadata("fault", fault), conn, "/stock.Ledger/Count", wrapperspb.String(""),
					grpc.Trailer(&trailer))
				expect(t, fmt.Sprint(got, " ", trailer[wire.PushbackKey]), want)

				stream := open(t, conn, "/stock.Ledger/CountEach", "fault", fault)
				got = outcome("", stream.RecvMsg(new(wrapperspb.StringValue)))
				expect(t, fmt.Sprint(got, " ", stream.Trailer()[wire.PushbackKey]), want)
			}

			// An earlier attempt of a write may have been executed, so its client must not stop.
			var trailer metadata.MD
			got := invoke(withMetadata("fault", "unknown", key, "k"), conn, "/stock.Ledger/Add", wrapperspb.String(""),
				grpc.Trailer(&trailer))
			expect(t, fmt.Sprint(got, " ", trailer[wire.PushbackKey]), "Unknown []")
		}
	})
}
