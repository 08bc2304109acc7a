package replica_test

import (
	"testing"
	"testing/synctest"

	"google.golang.org/grpc"
	"google.golang.org/grpc/health"
	healthpb "google.golang.org/grpc/health/grpc_health_v1"

	"github.com/understudy-rpc/understudy/interceptor"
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
		c := understudytest.New(t, 3, registerHealth, understudytest.ReplicaOptions(replica.WithReadOnly(watchMethod)))
		conn := c.Dial("client")
		if err := startWatch(t, conn).RecvMsg(new(healthpb.HealthCheckResponse)); err != nil {
			t.Fatal(err)
		}
		wantTurnstile(t, conn, "Pass", "1")
		c.Kill(c.Primary())
		wantTurnstile(t, conn, "Pass", "2")
	})
}
