package replica_test

import (
	"context"
	"log/slog"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/health"
	healthpb "google.golang.org/grpc/health/grpc_health_v1"
	"google.golang.org/protobuf/types/known/emptypb"

	"github.com/understudy-rpc/understudy/interceptor"
	"github.com/understudy-rpc/understudy/internal/testutil/testservice"
	"github.com/understudy-rpc/understudy/replica"
	"github.com/understudy-rpc/understudy/understudytest"
)

// watchMethod is grpc-go's health Watch, which waits on a channel. The service is renamed, because
// clients treat the standard name as unreplicated.
const watchMethod = "/test.Health/Watch"

func registerHealth(r grpc.ServiceRegistrar) replica.Snapshotter {
	desc := healthpb.Health_ServiceDesc
	desc.ServiceName = "test.Health"
	r.RegisterService(&desc, health.NewServer())
	return registerTurnstile(r)
}

func startWatch(t *testing.T, conn *grpc.ClientConn) grpc.ClientStream {
	t.Helper()
	stream, err := conn.NewStream(t.Context(), &grpc.StreamDesc{ServerStreams: true}, watchMethod)
	if err == nil {
		err = stream.SendMsg(new(healthpb.HealthCheckRequest))
	}
	if err != nil {
		t.Fatal(err)
	}
	return stream
}

func TestServeRejectsUndeclaredStream(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		r, lis := newServerEnv(t).newReplica("replica0", new(turnstile))
		s := grpc.NewServer(interceptor.ServerOptions(r)...)
		registerHealth(r.Registrar(s))
		wantErrorContains(t, "Serve", r.Serve(t.Context(), s, lis), watchMethod, "WithReadOnly", "WithOrdered")
	})
}

func TestReadOnlyHealthWatchBlocksNobody(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		c := newReflected(t, 3, registerHealth, understudytest.ReplicaOptions(replica.WithReadOnly(watchMethod)))
		conn := c.Dial("client")
		if err := startWatch(t, conn).RecvMsg(new(healthpb.HealthCheckResponse)); err != nil {
			t.Fatal(err)
		}
		wantTurnstile(t, conn, "Pass", "1")
		c.Kill(c.Primary())
		wantTurnstile(t, conn, "Pass", "2")
	})
}

var gateDesc = testservice.Describe("test.Gate",
	testservice.Streaming[chan struct{}, *emptypb.Empty, *emptypb.Empty]("Wait", true, true, waitAtGate))

func waitAtGate(gate chan struct{}, _ grpc.ServerStream) error {
	<-gate
	return nil
}

func TestStuckTurnIsReported(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		const method = "/test.Gate/Wait"
		var log logBuffer
		gate := make(chan struct{})
		c := newReflected(t, 3, func(r grpc.ServiceRegistrar) replica.Snapshotter {
			r.RegisterService(&gateDesc, gate)
			return registerTurnstile(r)
		}, understudytest.Logger(slog.New(slog.NewTextHandler(&log, nil))))
		conn := c.Dial("client")
		if _, err := conn.NewStream(t.Context(), &gateDesc.Streams[0], method); err != nil {
			t.Fatal(err)
		}
		time.Sleep(time.Second)
		for _, conn := range []*grpc.ClientConn{conn, c.Dial("newcomer")} {
			ctx, cancel := context.WithTimeout(t.Context(), 3500*time.Millisecond)
			_, err := callTurnstile(ctx, conn, "Pass")
			cancel()
			wantErrorContains(t, "Pass", err, method)
		}
		for i := range 3 {
			if reason := c.Replica(i).Status().NotReadyReason; !strings.Contains(reason, method) {
				t.Errorf("replica %d: NotReadyReason = %q, want it to name %s", i, reason, method)
			}
		}
		if !log.contains("waitAtGate") {
			t.Errorf("the log lacks the handler's stack:\n%s", log.grep("stuck"))
		}
		close(gate)
		ctx, cancel := context.WithTimeout(t.Context(), 10*time.Second)
		defer cancel()
		for i := range 3 {
			if err := c.Replica(i).Ready(ctx); err != nil {
				t.Error(err)
			}
		}
	})
}
