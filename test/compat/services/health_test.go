package services

import (
	"context"
	"errors"
	"strings"
	"testing"

	"google.golang.org/grpc"
	"google.golang.org/grpc/health"
	healthpb "google.golang.org/grpc/health/grpc_health_v1"

	"github.com/understudy-rpc/understudy/internal/testutil/testservice"
)

// The health service is never replicated under its own name.
const healthCheck, healthWatch = "/renamed.Health/Check", "/renamed.Health/Watch"

// registerHealth registers grpc-go's health server, whose Watch blocks on a channel.
func registerHealth(s grpc.ServiceRegistrar) {
	desc := healthDesc
	desc.Streams = healthpb.Health_ServiceDesc.Streams
	s.RegisterService(&desc, health.NewServer())
}

var healthDesc = testservice.Describe("renamed.Health", testservice.Unary("Check", (*health.Server).Check))

func TestHealthWatchBlocksNoOtherCall(t *testing.T) {
	g := startGroup(t, "health")
	watcher := g.Dial(groupName)
	other := g.Dial(groupName)
	for range 2 {
		ctx, cancel := context.WithTimeout(t.Context(), stepTimeout)
		defer cancel()
		request := new(healthpb.HealthCheckRequest)
		response := new(healthpb.HealthCheckResponse)
		watch, err := watcher.NewStream(ctx, &grpc.StreamDesc{ServerStreams: true}, healthWatch)
		check(t, err)
		check(t, errors.Join(watch.SendMsg(request), watch.CloseSend(), watch.RecvMsg(response)))
		check(t, other.Invoke(ctx, healthCheck, request, response)) // ordered, so it needs the whole state
		g.replace(g.awaitReady(), false)
		check(t, other.Invoke(ctx, healthCheck, request, response))
	}
	if err := serve(g.Target(groupName), registerHealth); err == nil || !strings.Contains(err.Error(), healthWatch) {
		t.Errorf("Serve with an undeclared Watch: %v", err)
	}
}
