package releases

import (
	"context"
	"errors"
	"fmt"
	"testing"
	"testing/synctest"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/types/known/wrapperspb"

	"github.com/understudy-rpc/understudy"
	"github.com/understudy-rpc/understudy/internal/format"
	"github.com/understudy-rpc/understudy/internal/testutil/testservice"
	"github.com/understudy-rpc/understudy/internal/wire"
	pb "github.com/understudy-rpc/understudy/proto/understudy/v1"
	"github.com/understudy-rpc/understudy/replica"
	"github.com/understudy-rpc/understudy/test/harness/weekly"
	"github.com/understudy-rpc/understudy/understudytest"
)

// The keys for which misuseHandler runs its handler twice, and hides the handler's error.
const (
	runTwice  = "twice"
	hideError = "hidden"
)

var counterDesc = testservice.Describe("releases.Counter",
	testservice.Unary("Add", addOrFail).Key("value"), testservice.Unary("AddAtPrimary", addOrFail).Key("value"))

// addOrFail increments a total. For the key hideError, it fails afterwards.
func addOrFail(_ struct{}, ctx context.Context, key *wrapperspb.StringValue) (*wrapperspb.StringValue, error) {
	row, _ := weekly.Totals.Get(ctx, understudy.Key(key.GetValue()))
	weekly.Totals.Put(ctx, understudy.Key(key.GetValue()), wrapperspb.Int64(row.GetValue()+1))
	if key.GetValue() == hideError {
		return nil, errors.New("the handler has failed halfway")
	}
	return key, nil
}

func misuseHandler(ctx context.Context, req any, _ *grpc.UnaryServerInfo, next grpc.UnaryHandler) (any, error) {
	reply, err := next(ctx, req)
	switch req.(*wrapperspb.StringValue).GetValue() {
	case runTwice:
		return next(ctx, req)
	case hideError:
		if err != nil {
			return req, nil
		}
	}
	return reply, err
}

// The journals span both protocols, so their replay must apply the rule of each entry. The test
// changes wire.Protocol, so it is not parallel.
func TestMisusedDeterministicHandlerCommitsNothingFromItsProtocol(t *testing.T) {
	for _, method := range []string{"/releases.Counter/Add", "/releases.Counter/AddAtPrimary"} {
		synctest.Test(t, func(t *testing.T) {
			r := understudytest.Release{Tables: oldRelease.Tables,
				Options: []replica.Option{replica.WithReplicatedUnaryInterceptor(misuseHandler),
					replica.WithPrimaryOnly("/releases.Counter/AddAtPrimary")},
				Register: func(r grpc.ServiceRegistrar) {
					oldRelease.Register(r)
					r.RegisterService(&counterDesc, struct{}{})
				}}
			g := startBefore(t, format.InterceptorProtocol, r)
			wantCode := func(want codes.Code) {
				t.Helper()
				for key, total := range map[string]int{runTwice: 2, hideError: 1} {
					if _, err := weekly.Call(t.Context(), g.conn, method, key); status.Code(err) != want {
						t.Errorf("%s(%s) has returned %v, want %v", method, key, err, want)
					}
					g.want(weekly.Total, key, fmt.Sprint(total))
				}
			}
			wantCode(codes.OK)

			_, err := g.admin().Handover(t.Context(), &pb.HandoverRequest{Group: g.Group(), Protocol: wire.Protocol})
			must(t, err)
			wantCode(codes.Internal)
			g.want(method, "correct", "correct")
			g.wantNoQuarantine()

			g.PowerCut(0, 1, 2)
			must(t, g.Deploy(r))
			wantCode(codes.Internal)
			must(t, g.Compare())
		})
	}
}
