package ordinary

import (
	"context"
	"fmt"
	"strings"
	"testing"
	"time"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/metadata"
)

func TestOneWayCallRefusesACopyOfTheIncomingMetadata(t *testing.T) {
	forEach(t, routes, func(t *testing.T, dial route) {
		front, ledger := build{}.startWithLedger(t)
		ctx := metadata.AppendToOutgoingContext(t.Context(), "cookie", "secret")
		_, err := invoke(ctx, dial(front), write, "ann", func(ctx context.Context) (string, error) {
			incoming, _ := metadata.FromIncomingContext(ctx)
			return postToLedger(appendTo("ann", "posted"))(metadata.NewOutgoingContext(ctx, incoming))
		})

		front.wantCode(err, codes.FailedPrecondition)
		if !strings.Contains(fmt.Sprint(err), "copy only the keys") {
			t.Errorf("the error does not say what to do: %v", err)
		}
		time.Sleep(time.Second)
		ledger.wantRow("ann", "")
	})
}
