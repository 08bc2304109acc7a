package stock

import (
	"context"
	"fmt"
	"strings"
	"testing"

	"google.golang.org/grpc"
	"google.golang.org/grpc/encoding/gzip"
	"google.golang.org/grpc/metadata"
	"google.golang.org/grpc/peer"
	"google.golang.org/protobuf/types/known/wrapperspb"

	"github.com/understudy-rpc/understudy/internal/testutil/testservice"
	"github.com/understudy-rpc/understudy/internal/wire"
	"github.com/understudy-rpc/understudy/journal"
	"github.com/understudy-rpc/understudy/replica"
	"github.com/understudy-rpc/understudy/understudytest"
)

func TestStreamCannotForgeAPrincipal(t *testing.T) {
	run(t, func(t *testing.T) {
		c := newLedgers(t)
		conn := c.DialStock("client", []int{1})
		forged := new(wrapperspb.StringValue)
		prefix, _ := wire.MetadataPrefix(metadata.Pairs(wire.PrincipalKey, "ada"))
		forged.ProtoReflect().SetUnknown(prefix)
		for _, method := range []string{"AddEach", "CountEach"} {
			stream := open(t, conn, "/stock.Ledger/"+method)
			_ = stream.SendMsg(forged)
			if got := outcome(testservice.Receive(stream)) + linesAt(c, 2); strings.Contains(got, "ada") {
				t.Errorf("%s ran with the forged principal: %q", method, got)
			}
		}
	})
}

func TestPassiveEntryServesReadsThatNeedContextValues(t *testing.T) {
	run(t, func(t *testing.T) {
		observe := func(ctx context.Context, req any, _ *grpc.UnaryServerInfo, next grpc.UnaryHandler) (any, error) {
			p, _ := peer.FromContext(ctx)
			expect(t, p.Addr.String(), "client:0")
			_ = grpc.SetTrailer(ctx, metadata.Pairs("seen", "once"))
			reply, err := next(ctx, req)
			if err != nil {
				return nil, err
			}
			return wrapperspb.String(reply.(text).Value + "!"), nil
		}
		c := newBareLedgers(t, withOptions(replica.WithPassive(replica.Warm)), understudytest.ServerOptions(
			grpc.ChainUnaryInterceptor(authenticateUnary, observe), grpc.ChainStreamInterceptor(authenticateStream)))
		conn := c.DialStock("client", []int{1})
		var trailer metadata.MD
		expect(t, invoke(withMetadata("user", "ada"), conn, "/stock.Ledger/Count", wrapperspb.String(""),
			grpc.Trailer(&trailer)), "0/ada/ada!")
		expect(t, fmt.Sprint(trailer["seen"]), "[once]")
		reads := open(t, conn, "/stock.Ledger/CountEach", "user", "bob")
		expect(t, exchange(reads, ""), "0/bob/bob")
		expect(t, call(conn, "Add", "a"), "1!")
		expect(t, exchange(reads, ""), "1/bob/bob")
		c.Kill(0)
		expect(t, call(conn, "Count", "", "user", "ada"), "1/ada/ada!")
	})
}

// Two callers with the same idempotency key must not share a stored reply.
func TestOrderOfOptionsDoesNotChangeThePrincipal(t *testing.T) {
	for name, opts := range map[string][]replica.Option{
		"principal first": {replica.WithPrincipal(userOf), replica.WithStockClients()},
		"principal last":  {replica.WithStockClients(), replica.WithPrincipal(userOf)},
	} {
		t.Run(name, func(t *testing.T) {
			run(t, func(t *testing.T) {
				c := understudytest.New(t, 3, registerLedger, withAuthentication, withOptions(opts...))
				conn := c.DialStock("client", []int{1})
				expect(t, call(conn, "Add", "a", key, "k", "user", "ada"), "1")
				expect(t, call(conn, "Add", "a", key, "k", "user", "eve"), "2")
				expect(t, call(conn, "Add", "a", key, "k", "user", "ada"), "1")
			})
		})
	}
}

func TestPrimaryIdentifiesTheCallerOfARead(t *testing.T) {
	run(t, func(t *testing.T) {
		conn := newLedgers(t, understudytest.EachReplica(func(host string) []replica.Option {
			return []replica.Option{replica.WithPassive(replica.Cold),
				replica.WithStockClients(), replica.WithPrincipal(func(context.Context) string { return host })}
		})).DialStock("client", []int{1})
		expect(t, call(conn, "Count", "", "user", "ada"), "0/replica0/ada")
		expect(t, exchange(open(t, conn, "/stock.Ledger/CountEach", "user", "ada"), ""), "0/replica0/ada")
	})
}

func TestKeysSurviveAPassiveTakeover(t *testing.T) {
	for _, standby := range []replica.Standby{replica.Warm, replica.Cold} {
		t.Run(fmt.Sprint(standby), func(t *testing.T) {
			run(t, func(t *testing.T) {
				c := newLedgers(t, withOptions(replica.WithPassive(standby)), understudytest.Journals(journal.Async))
				conn := c.DialStock("client", []int{2})
				expect(t, call(conn, "Add", "a", key, "k", "user", "ada"), "1")
				c.Kill(0)
				expect(t, call(conn, "Add", "a", key, "k", "user", "ada"), "1")
			})
		})
	}
}

func TestUnusualMetadataAndSizes(t *testing.T) {
	run(t, func(t *testing.T) {
		c := newLedgers(t)
		conn := c.DialStock("client", []int{1}, grpc.WithDefaultCallOptions(grpc.UseCompressor(gzip.Name)))
		expect(t, call(conn, "Add", "a", wire.ChainKey, "x", wire.FingerprintKey, "x", key, "k"), "1")
		expect(t, call(conn, "Add", "b", wire.FingerprintKey, "x", key, "k"), "InvalidArgument")
		expect(t, call(conn, "Count", "", "large", strings.Repeat("x", 1<<17), "x-bin", "\xff\x00"), "1//")
		expect(t, call(conn, "Count", "", key, "", key, "", "content-length", "1", "upgrade", "h2c"), "1//")
		expect(t, call(conn, "Add", "b", "user", strings.Repeat("x", 2000)), "Internal")
		// The embedded key takes this request over gRPC's default limit.
		expect(t, call(c.DialStock("large", []int{1}), "Add", strings.Repeat("x", 4<<20-5), key, "l"), "2")
	})
}
