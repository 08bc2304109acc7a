package scenario

import (
	"context"
	"fmt"
	"testing"
	"testing/synctest"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/metadata"
	"google.golang.org/protobuf/encoding/protowire"
	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/types/known/emptypb"

	"github.com/understudy-rpc/understudy"
	"github.com/understudy-rpc/understudy/internal/testutil/testservice"
	disks "github.com/understudy-rpc/understudy/journal"
	"github.com/understudy-rpc/understudy/replica"
	"github.com/understudy-rpc/understudy/test/harness/shoppb"
	"github.com/understudy-rpc/understudy/understudytest"
)

const (
	copierStore, copierRewrite = "/test.Copier/Store", "/test.Copier/Rewrite"
	copierEcho, copierCall     = "/test.StreamCopier/Echo", "/test.Copier/Call"
)

// A streamCopier returns a request after it has decoded it as a message of its type.
type streamCopier struct{ proto.Message }

var streamCopierDesc = testservice.Describe("test.StreamCopier",
	testservice.Streaming[streamCopier, *emptypb.Empty, *emptypb.Empty]("Echo", true, true, streamCopier.echo))

func (c streamCopier) echo(stream grpc.ServerStream) error {
	m := c.ProtoReflect().New().Interface()
	if err := stream.RecvMsg(m); err != nil {
		return err
	}
	return stream.SendMsg(m)
}

// copierOf returns a release whose handlers copy a message of type V into every kind of output. Its
// nested calls use the connection that *callee holds by then.
func copierOf[V proto.Message](version string, callee **grpc.ClientConn) understudytest.Release {
	rows := understudy.NewTable[V]("rows")
	desc := testservice.Describe("test.Copier",
		testservice.Unary("Store", func(_ any, ctx context.Context, v V) (V, error) {
			rows.Put(ctx, "untouched", v)
			rows.Put(ctx, "rewritten", v)
			return v, nil
		}),
		testservice.Unary("Rewrite", func(_ any, ctx context.Context, _ *emptypb.Empty) (V, error) {
			v, _ := rows.Get(ctx, "rewritten")
			rows.Put(ctx, "rewritten", v)
			return v, nil
		}),
		testservice.Unary("Call", func(_ any, ctx context.Context, v V) (V, error) {
			return v, (*callee).Invoke(ctx, copierStore, v, v)
		}))
	return understudytest.Release{Version: version, Tables: []understudy.Declaration{rows},
		Options: []replica.Option{replica.WithStockClients(),
			replica.WithPrincipal(replica.Anonymous), replica.WithKey(copierEcho, "key")},
		Register: func(s grpc.ServiceRegistrar) {
			var v V
			s.RegisterService(&desc, struct{}{})
			s.RegisterService(&streamCopierDesc, streamCopier{v})
		}}
}

// foreignAccount returns an Account in an encoding that is valid, but not Go's deterministic one.
// Its map is unsorted and omits an empty value, and its address has an explicit empty city.
func foreignAccount() proto.Message {
	appendField := func(b []byte, number protowire.Number, contents []byte) []byte {
		return protowire.AppendBytes(protowire.AppendTag(b, number, protowire.BytesType), contents)
	}
	address := appendField(nil, 3, appendField(nil, 1, []byte("no value")))
	for i := 9; i >= 0; i-- {
		key := appendField(nil, 1, fmt.Append(nil, i))
		address = appendField(address, 3, appendField(key, 2, []byte("label")))
	}
	address = appendField(address, 2, nil)
	m := new(emptypb.Empty)
	m.ProtoReflect().SetUnknown(appendField(nil, 5, address))
	return m
}

// copyEverywhere sends foreignAccount to each method. It repeats the call of Store with every
// idempotency key up to round.
func copyEverywhere(t *testing.T, conn *grpc.ClientConn, round int) {
	t.Helper()
	for key := range round + 1 {
		ctx := metadata.AppendToOutgoingContext(t.Context(), "idempotency-key", fmt.Sprint(key))
		wantOutcome(t, conn.Invoke(ctx, copierStore, foreignAccount(), new(shoppb.Account)), "")
	}
	wantOutcome(t, conn.Invoke(t.Context(), copierCall, foreignAccount(), new(shoppb.Account)), "")
	stored := new(shoppb.Account)
	wantOutcome(t, conn.Invoke(t.Context(), copierRewrite, new(emptypb.Empty), stored), "")
	if labels := stored.GetAddress().GetLabels(); len(labels) != 11 {
		t.Errorf("the row has the labels %v, want 11", labels)
	}
	stream, err := conn.NewStream(metadata.AppendToOutgoingContext(t.Context(), "key", "any"),
		&grpc.StreamDesc{ClientStreams: true, ServerStreams: true}, copierEcho)
	wantOutcome(t, err, "")
	wantOutcome(t, stream.SendMsg(foreignAccount()), "")
	wantOutcome(t, stream.CloseSend(), "")
	for err == nil {
		err = stream.RecvMsg(new(shoppb.Account))
	}
	wantOutcome(t, err, "EOF")
}

// A release that lacks a field copies the client's bytes, and one that has it encodes it again.
func TestSchemaStockClientsEncodingCausesNoQuarantine(t *testing.T) {
	t.Parallel()
	for _, change := range []string{"add", "remove"} {
		t.Run(change, func(t *testing.T) {
			t.Parallel()
			synctest.Test(t, func(t *testing.T) {
				var callee *grpc.ClientConn
				from := copierOf[*shoppb.AccountWithoutNickname]("without", &callee)
				to := copierOf[*shoppb.Account]("with", &callee)
				callee = to.Start(t, 1).Dial("caller")
				if change == "remove" {
					from, to = to, from
				}
				c := from.Start(t, 3, understudytest.Journals(disks.Sync))
				conn := c.DialStock("client", []int{0, 1, 2})
				copyEverywhere(t, conn, 0)
				for backup := 1; backup <= 2; backup++ {
					deployOK(t, c, to, backup)
					copyEverywhere(t, conn, backup)
					checkNoMismatch(t, c)
				}
				copyEverywhere(t, conn, 3)
				c.Kill(1) // it replays requests that the other release has accepted
				deployOK(t, c, to, 1)
				checkNoMismatch(t, c)

				deployOK(t, c, to, 0)
				time.Sleep(time.Second)
				wantOutcome(t, c.Compare(), "")
				copyEverywhere(t, c.DialStock("second", []int{0}), 4)
				checkNoMismatch(t, c)
			})
		})
	}
}

// A passive backup verifies its replay with checksums instead of digests.
func TestSchemaPassiveBackupReplaysAStockClientsEncoding(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		to := copierOf[*shoppb.Account]("with", nil)
		to.Options = append(to.Options, replica.WithPassive(replica.Cold))
		c := copierOf[*shoppb.AccountWithoutNickname]("without", nil).Start(t, 2)
		deployOK(t, c, to, 1)
		conn := c.DialStock("client", []int{0})
		wantOutcome(t, conn.Invoke(t.Context(), copierStore, foreignAccount(), new(shoppb.Account)), "")
		time.Sleep(time.Second)
		c.Stop(0)
		wantOutcome(t, c.Dial("second").Invoke(t.Context(), copierRewrite, new(emptypb.Empty), new(shoppb.Account)), "")
		if s := c.Replica(1).Status(); s.Mismatches > 0 {
			t.Errorf("the replay has a mismatch: %+v", s.FirstMismatch)
		}
	})
}
