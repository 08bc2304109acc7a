package main

import (
	"context"
	"crypto/rand"
	"strings"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/backoff"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/credentials/insecure"
	"google.golang.org/grpc/keepalive"
	"google.golang.org/grpc/metadata"
	"google.golang.org/grpc/resolver"
	"google.golang.org/grpc/resolver/manual"
	"google.golang.org/grpc/status"
)

// The settings in this file are those that docs/guides/stock-clients.md recommends.

const stockServiceConfig = `{"loadBalancingConfig": [{"round_robin": {}}], "methodConfig": [{"name": [{}],
	"retryPolicy": {"maxAttempts": 5, "initialBackoff": "0.1s", "maxBackoff": "1s", "backoffMultiplier": 2,
	"retryableStatusCodes": ["UNAVAILABLE"]}}]}`

var permitStockPings = grpc.KeepaliveEnforcementPolicy(
	keepalive.EnforcementPolicy{MinTime: 5 * time.Second, PermitWithoutStream: true})

// connectStock returns a plain grpc-go connection to comma-separated addresses.
func connectStock(addrs string) (*grpc.ClientConn, error) {
	var state resolver.State
	for addr := range strings.SplitSeq(addrs, ",") {
		state.Addresses = append(state.Addresses, resolver.Address{Addr: addr})
	}
	replicas := manual.NewBuilderWithScheme("replicas")
	replicas.InitialState(state)
	reconnect := backoff.DefaultConfig
	reconnect.MaxDelay = time.Second
	return grpc.NewClient("replicas:///ledger", grpc.WithResolvers(replicas),
		grpc.WithTransportCredentials(insecure.NewCredentials()), grpc.WithDefaultServiceConfig(stockServiceConfig),
		grpc.WithConnectParams(grpc.ConnectParams{Backoff: reconnect, MinConnectTimeout: 5 * time.Second}),
		grpc.WithKeepaliveParams(keepalive.ClientParameters{Time: 10 * time.Second, Timeout: 5 * time.Second}),
		grpc.WithUnaryInterceptor(retryWithKey))
}

// retryWithKey sends up to ten attempts with the same idempotency key. It reports a failure as
// Unknown, because an earlier attempt may have executed whatever the last one returned.
func retryWithKey(ctx context.Context, method string, req, reply any, conn *grpc.ClientConn,
	invoke grpc.UnaryInvoker, opts ...grpc.CallOption,
) error {
	ctx = metadata.AppendToOutgoingContext(ctx, "idempotency-key", rand.Text())
	for attempt := 1; ; attempt++ {
		attemptCtx, cancel := context.WithTimeout(ctx, 10*time.Second)
		err := invoke(attemptCtx, method, req, reply, conn, opts...)
		cancel()
		switch status.Code(err) {
		case codes.Unavailable, codes.Unknown, codes.Internal, codes.Canceled, codes.Aborted, codes.DeadlineExceeded:
			if attempt == 10 || ctx.Err() != nil {
				return status.Error(codes.Unknown, err.Error())
			}
			time.Sleep(time.Duration(attempt) * 100 * time.Millisecond)
		default:
			return err
		}
	}
}
