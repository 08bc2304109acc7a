package understudytest_test

import (
	"context"
	"strings"
	"testing"
	"testing/synctest"

	"google.golang.org/grpc"

	"github.com/understudy-rpc/understudy/internal/testutil/testservice"
	"github.com/understudy-rpc/understudy/replica"
	"github.com/understudy-rpc/understudy/understudytest"
)

func passCall(ctx context.Context, req any, _ *grpc.UnaryServerInfo, next grpc.UnaryHandler) (any, error) {
	return next(ctx, req)
}

func passStream(srv any, stream grpc.ServerStream, _ *grpc.StreamServerInfo, next grpc.StreamHandler) error {
	return next(srv, stream)
}

var lookupDesc = testservice.Describe("understudytest.Lookup", testservice.Unary("Get", teller.add).ReadOnly())

func TestServeRefusesInterceptorsWhoseValuesAHandlerLacks(t *testing.T) {
	with := func(opts ...replica.Option) understudytest.Release { return teller{options: opts}.release() }
	reads := understudytest.Release{
		Register: func(r grpc.ServiceRegistrar) { r.RegisterService(&lookupDesc, teller{}) },
		Tables:   with().Tables,
	}
	streams := understudytest.Release{RegisterState: func(r grpc.ServiceRegistrar) replica.Snapshotter {
		room := testservice.NewRoom()
		r.RegisterService(&testservice.RoomDesc, room)
		return room
	}}
	ordinary := replica.WithOrdinaryHandlers()
	exemptPut := replica.WithDeterministic(tellerPath + "Put")
	unary := grpc.ChainUnaryInterceptor(passCall)
	stream := grpc.ChainStreamInterceptor(passStream)

	tests := map[string]struct {
		release understudytest.Release
		server  grpc.ServerOption
		refused string // the method that the error names, if any
	}{
		"deterministic":    {with(), unary, tellerPath + "Add (and 2 more)"},
		"before the chain": {with(), grpc.UnaryInterceptor(passCall), tellerPath + "Add"},
		"primary-only":     {with(replica.WithPrimaryOnly("understudytest.Teller")), unary, tellerPath + "Add"},
		"ordered stream":   {streams, stream, "/test.Room/Statement (and 2 more)"},
		"exempt":           {with(ordinary, exemptPut), unary, tellerPath + "Put would"},
		"ordinary":         {with(ordinary), unary, ""},
		"confirmed":        {with(replica.WithoutContextValues()), unary, ""},
		"no interceptor":   {with(), grpc.EmptyServerOption{}, ""},
		"replicated":       {with(replica.WithReplicatedUnaryInterceptor(passCall)), grpc.EmptyServerOption{}, ""},
		"only reads":       {reads, unary, ""},
		"no stream":        {with(), stream, ""},
		"no unary method":  {streams, unary, ""},
	}
	for name, tt := range tests {
		t.Run(name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				c := tt.release.Start(t, 0, understudytest.ServerOptions(tt.server))
				err := c.Deploy(tt.release, c.AddReplica())
				if tt.refused == "" {
					if err != nil {
						t.Fatalf("Serve: %v", err)
					}
					return
				}

				for _, want := range []string{tt.refused, "WithOrdinaryHandlers", "WithoutContextValues"} {
					if err == nil || !strings.Contains(err.Error(), want) {
						t.Errorf("Serve returned %v, want an error with %q", err, want)
					}
				}
			})
		})
	}
}
