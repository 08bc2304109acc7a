package replica_test

import (
	"sync/atomic"
	"testing"
	"testing/synctest"

	"github.com/grpc-ecosystem/go-grpc-middleware/v2/testing/testpb"
	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"
)

func TestStreamReportsFailedCredentialsWhenItOpens(t *testing.T) {
	t.Parallel()
	for name, tt := range map[string]struct {
		dial grpc.DialOption
		call grpc.CallOption
	}{
		"dial option": {grpc.WithPerRPCCredentials(contextToken{}), grpc.EmptyCallOption{}},
		"call option": {grpc.EmptyDialOption{}, grpc.PerRPCCredentials(contextToken{})},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			synctest.Test(t, func(t *testing.T) {
				client := testpb.NewTestServiceClient(startPings(t, nil).Dial("client", tt.dial))
				var asked, finished atomic.Int32
				onFinish := grpc.OnFinish(func(error) { finished.Add(1) })
				ctx := withTokenFunc(t.Context(), func() (string, error) {
					asked.Add(1)
					return "", status.Error(codes.PermissionDenied, "no token")
				})

				_, err := client.PingStream(ctx, tt.call, onFinish)
				wantStatus(t, "a bidirectional stream", err, codes.PermissionDenied)
				_, err = client.PingList(ctx, new(testpb.PingListRequest), tt.call, onFinish)
				wantStatus(t, "a server stream", err, codes.PermissionDenied)

				if asked.Load() != 2 || finished.Load() != 2 {
					t.Errorf("2 calls asked for %d tokens and finished %d times", asked.Load(), finished.Load())
				}
			})
		})
	}
}
