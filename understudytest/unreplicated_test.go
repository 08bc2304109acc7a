package understudytest_test

import (
	"context"
	"crypto/rand"
	"log/slog"
	"strings"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"google.golang.org/grpc"
	channelzpb "google.golang.org/grpc/channelz/grpc_channelz_v1"
	"google.golang.org/grpc/health"
	healthpb "google.golang.org/grpc/health/grpc_health_v1"
	"google.golang.org/grpc/reflection"
	reflectionpb "google.golang.org/grpc/reflection/grpc_reflection_v1"

	"github.com/understudy-rpc/understudy/internal/testutil/testservice"
	"github.com/understudy-rpc/understudy/replica"
	"github.com/understudy-rpc/understudy/transport"
	"github.com/understudy-rpc/understudy/understudytest"
)

// channelz replaces grpc-go's implementation, whose import enables channelz in the whole process.
type channelz struct {
	channelzpb.UnimplementedChannelzServer
}

func (channelz) GetServers(context.Context, *channelzpb.GetServersRequest) (*channelzpb.GetServersResponse, error) {
	return new(channelzpb.GetServersResponse), nil
}

// An existing server often registers all its services in one function, with one registrar.
func TestRegistrarDoesNotReplicateUnreplicatedServices(t *testing.T) {
	register := func(s grpc.ServiceRegistrar) replica.Snapshotter {
		healthpb.RegisterHealthServer(s, health.NewServer())
		channelzpb.RegisterChannelzServer(s, channelz{})
		reflectionpb.RegisterServerReflectionServer(s,
			reflection.NewServerV1(reflection.ServerOptions{Services: grpc.NewServer()}))
		s.RegisterService(&cellDesc, &cell{value: new(number)})
		return registerCounter(s)
	}
	for name, kind := range map[string]understudytest.Option{
		"snapshots": func(*understudytest.Cluster) {}, "log replay": understudytest.LogReplay(1 << 20),
	} {
		t.Run(name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				c := understudytest.New(t, 2, register, kind,
					understudytest.ReplicaOptions(replica.WithUnreplicated("test.Cell")),
					understudytest.ClientOptions(transport.WithUnreplicated("test.Cell")))
				before := c.Replica(0).Status().Ordered
				useUnreplicated(t, c.DialStock("probe", []int{0}))
				useUnreplicated(t, c.DialStock("probe", []int{1}))
				if got := c.Replica(0).Status().Ordered - before; got != 0 {
					t.Errorf("the primary ordered %d entries, want 0", got)
				}
				useUnreplicated(t, c.Dial("client"))
			})
		})
	}
}

func useUnreplicated(t *testing.T, conn *grpc.ClientConn) {
	t.Helper()
	ctx, cancel := context.WithTimeout(t.Context(), time.Minute)
	defer cancel()
	check := func(what string, err error) {
		t.Helper()
		if err != nil {
			t.Fatalf("%s: %v", what, err)
		}
	}
	_, err := healthpb.NewHealthClient(conn).Check(ctx, new(healthpb.HealthCheckRequest))
	check("health", err)
	watch, err := healthpb.NewHealthClient(conn).Watch(ctx, new(healthpb.HealthCheckRequest))
	check("health", err)
	check("health", watch.RecvMsg(new(healthpb.HealthCheckResponse)))
	_, err = channelzpb.NewChannelzClient(conn).GetServers(ctx, new(channelzpb.GetServersRequest))
	check("channelz", err)
	info, err := reflectionpb.NewServerReflectionClient(conn).ServerReflectionInfo(ctx)
	check("reflection", err)
	check("reflection", info.Send(&reflectionpb.ServerReflectionRequest{
		MessageRequest: new(reflectionpb.ServerReflectionRequest_ListServices)}))
	check("reflection", info.RecvMsg(new(reflectionpb.ServerReflectionResponse)))
	check("declared service", conn.Invoke(ctx, touchCell, new(number), new(number)))
}

type closingHealth struct {
	*health.Server
	closed atomic.Bool
}

func (h *closingHealth) Close() { h.closed.Store(true) }

// The replica keeps serving the first instance of an unreplicated service, so all calls of the
// register function may pass the same one.
func TestFailedLogReplayClosesNoUnreplicatedService(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		shared := &closingHealth{Server: health.NewServer()}
		c := understudytest.New(t, 1, func(s grpc.ServiceRegistrar) replica.Snapshotter {
			healthpb.RegisterHealthServer(s, shared)
			s.RegisterService(&notesDesc, &notes{add: func(context.Context, *notes, string) (string, error) {
				return rand.Text(), nil
			}})
			return nil
		}, understudytest.LogReplay(1<<20))
		notesGroup{c, t, c.Dial("client")}.mustCall(addNote, "")
		c.Start(c.AddReplica())
		time.Sleep(time.Second)
		if failure := c.Replica(1).Status().JoinFailure; failure == "" || shared.closed.Load() {
			t.Errorf("join failure %q, closed %v; want a failure that closes nothing", failure, shared.closed.Load())
		}
	})
}

func returnAtOnce(any, grpc.ServerStream) error { return nil }

var subscriberDesc = testservice.Describe("test.Subscriber",
	testservice.Streaming[any, *note, *note]("Pull", true, true, returnAtOnce).ReadOnly(),
	testservice.Streaming[any, *note, *note]("Acknowledge", true, false, returnAtOnce).ReadOnly(),
	testservice.Streaming[any, *note, *note]("Publish", true, true, returnAtOnce),
	testservice.Streaming[any, *note, *note]("Watch", false, true, returnAtOnce).ReadOnly())

func TestLogReplayWarnsOfReadOnlyClientStreams(t *testing.T) {
	const message = "client-streaming method is declared read-only"
	for name, tt := range map[string]struct {
		kind understudytest.Option
		want map[string]int
	}{
		"log replay": {understudytest.LogReplay(1 << 20), map[string]int{"Pull": 1, "Acknowledge": 1}},
		"stateless":  {understudytest.Stateless(), nil},
	} {
		t.Run(name, func(t *testing.T) {
			var log strings.Builder
			synctest.Test(t, func(t *testing.T) {
				understudytest.New(t, 1, func(s grpc.ServiceRegistrar) {
					s.RegisterService(&subscriberDesc, struct{}{})
				}, tt.kind, understudytest.Logger(slog.New(slog.NewTextHandler(&log, nil))))
			})
			for _, s := range subscriberDesc.Streams {
				got := 0
				for line := range strings.Lines(log.String()) {
					if strings.Contains(line, message) && strings.Contains(line, "/"+s.StreamName) {
						got++
					}
				}
				if got != tt.want[s.StreamName] {
					t.Errorf("%d warnings for %s, want %d", got, s.StreamName, tt.want[s.StreamName])
				}
			}
		})
	}
}
