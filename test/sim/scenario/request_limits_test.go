package scenario

import (
	"context"
	"fmt"
	"testing"
	"testing/synctest"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/types/descriptorpb"

	"github.com/understudy-rpc/understudy"
	"github.com/understudy-rpc/understudy/internal/format"
	"github.com/understudy-rpc/understudy/internal/testutil/testservice"
	"github.com/understudy-rpc/understudy/replica"
	"github.com/understudy-rpc/understudy/understudytest"
)

// A tree is a message that can contain itself.
type tree = descriptorpb.DescriptorProto

// treeOfDepth returns a request that nests the given number of messages, including itself.
func treeOfDepth(depth int) *tree {
	root := new(tree)
	for range depth - 1 {
		root = &tree{NestedType: []*tree{root}}
	}
	return root
}

type limitService struct{}

var limitDesc = testservice.Describe("test.Limits",
	testservice.Unary("Write", limitService.accept),
	testservice.Unary("Read", limitService.accept).ReadOnly(),
	testservice.Streaming[limitService, *tree, *script]("Upload", true, false, limitService.receive),
	testservice.Streaming[limitService, *tree, *script]("Watch", false, true, limitService.receive).ReadOnly(),
	testservice.Unary("Repeat", limitService.repeatEffects))

func (limitService) accept(context.Context, *tree) (*script, error) { return new(script), nil }

func (limitService) receive(stream grpc.ServerStream) error {
	if err := stream.RecvMsg(new(tree)); err != nil {
		return err
	}
	return stream.SendMsg(new(script))
}

// repeatEffects performs side effects until one fails.
func (limitService) repeatEffects(ctx context.Context, _ *script) (*script, error) {
	for n := 0; ; n++ {
		_, err := understudy.SideEffect(ctx, fmt.Sprint(n), func(context.Context) ([]byte, error) { return nil, nil })
		if err != nil {
			return nil, status.Errorf(status.Code(err), "%v after %d", status.Code(err), n)
		}
	}
}

func newLimitGroup(t *testing.T, replicas int) *understudytest.Cluster {
	register := func(r grpc.ServiceRegistrar) { r.RegisterService(&limitDesc, limitService{}) }
	return understudytest.New(t, replicas, register, understudytest.Tables(rowTable), understudytest.Logger(verbose),
		understudytest.ReplicaOptions(replica.WithStockClients(), replica.WithPrincipal(replica.Anonymous)))
}

func TestRequestThatIsTooDeepIsInvalid(t *testing.T) {
	t.Parallel()
	streams := map[string]*grpc.StreamDesc{"Upload": {ClientStreams: true}, "Watch": {ServerStreams: true}}
	send := func(ctx context.Context, conn *grpc.ClientConn, name string, request *tree) error {
		if streams[name] == nil {
			return conn.Invoke(ctx, "/test.Limits/"+name, request, new(script))
		}
		stream, err := conn.NewStream(ctx, streams[name], "/test.Limits/"+name)
		if err != nil {
			return err
		}
		_ = stream.SendMsg(request) // RecvMsg returns the status
		_ = stream.CloseSend()
		return stream.RecvMsg(new(script))
	}

	synctest.Test(t, func(t *testing.T) {
		g := newLimitGroup(t, 2)
		conns := map[string]*grpc.ClientConn{"library": g.Dial("library"), "stock": g.DialStock("stock", []int{1})}
		for client, conn := range conns {
			for _, name := range []string{"Write", "Read", "Upload", "Watch"} {
				err := send(t.Context(), conn, name, treeOfDepth(format.MaxRowDepth+1))
				if status.Code(err) != codes.InvalidArgument {
					t.Errorf("%s client, %s: got %v, want InvalidArgument", client, name, err)
				}
				if err := send(t.Context(), conn, name, treeOfDepth(format.MaxRowDepth)); err != nil {
					t.Errorf("%s client, %s at the limit: %v", client, name, err)
				}
			}
		}
	})
}

// The caller must not see ResourceExhausted, because its retry would repeat the side effects.
func TestSideEffectBeyondTheLimitFailsItsCallWithUnknown(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		err := newLimitGroup(t, 1).Dial("client").Invoke(t.Context(), "/test.Limits/Repeat", new(script), new(script))
		if status.Code(err) != codes.Unknown {
			t.Errorf("got %v, want Unknown", err)
		}
		wantErrorText(t, err, fmt.Sprint("ResourceExhausted after ", format.MaxEffects))
	})
}
