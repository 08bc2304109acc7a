package understudytest_test

import (
	"context"
	"errors"
	"fmt"
	"runtime"
	"slices"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/metadata"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/types/known/wrapperspb"

	"github.com/understudy-rpc/understudy"
	"github.com/understudy-rpc/understudy/internal/testutil/testservice"
	"github.com/understudy-rpc/understudy/replica"
	"github.com/understudy-rpc/understudy/understudytest"
)

var pages = understudy.NewTable[*wrapperspb.StringValue]("pages")

// notebook is a service whose requests name what the handler does, and are also the call's key.
type notebook struct{ self grpc.ClientConnInterface }

var notebookDesc = testservice.Describe("understudytest.Notebook",
	testservice.Unary("Write", (*notebook).write),
	testservice.Unary("WriteInRead", (*notebook).write).ReadOnly(),
	testservice.Unary("List", (*notebook).list).ReadOnly())

const notebookPath = "/understudytest.Notebook/"

func (n *notebook) register(s grpc.ServiceRegistrar) {
	s.RegisterService(&notebookDesc, n)
}

func (n *notebook) write(ctx context.Context, req *wrapperspb.StringValue) (*wrapperspb.StringValue, error) {
	md, _ := metadata.FromIncomingContext(ctx)
	seen := fmt.Sprint(md["shared"], md["private"], ctx.Value(interceptedKey{}))
	pages.Put(ctx, understudy.Path(req.Value), wrapperspb.String(seen))
	if err := grpc.SetTrailer(ctx, metadata.Pairs("wrote", req.Value)); err != nil {
		return nil, err
	}
	switch req.Value {
	case "refuse":
		return nil, status.Error(codes.OutOfRange, "refused")
	case "fail":
		return nil, errors.New("failed")
	case "panic":
		panic("in the handler")
	case "wait":
		return nil, understudy.RetryOnChange(status.Error(codes.NotFound, "nothing"), time.Millisecond)
	case "leave":
		pages.Put(ctx, "other", req)
	case "garble":
		return wrapperspb.String("\xff"), nil
	case "recurse":
		return req, n.self.Invoke(ctx, notebookPath+"List", req, req)
	}
	return req, nil
}

func (*notebook) list(ctx context.Context, _ *wrapperspb.StringValue) (*wrapperspb.StringValue, error) {
	rows := new(wrapperspb.StringValue)
	for key, note := range pages.Scan(ctx, "") {
		rows.Value += string(key) + "=" + note.Value + ";"
	}
	return rows, nil
}

type interceptedKey struct{}

func markIntercepted(ctx context.Context, req any, _ *grpc.UnaryServerInfo, next grpc.UnaryHandler) (any, error) {
	return next(context.WithValue(ctx, interceptedKey{}, true), req)
}

// useNotebook makes calls that end in every way, and describes their results and the final rows.
func useNotebook(ctx context.Context, conn grpc.ClientConnInterface) (results []string) {
	ctx = metadata.AppendToOutgoingContext(ctx, "shared", "1", "private", "2")
	for _, call := range []string{"Write commit", "Write refuse", "Write fail", "Write panic", "Write wait",
		"Write leave", "Write garble", "Write ", "WriteInRead commit", "Missing commit", "List "} {
		name, request, _ := strings.Cut(call, " ")
		reply := new(wrapperspb.StringValue)
		var trailer metadata.MD
		err := conn.Invoke(ctx, notebookPath+name, wrapperspb.String(request), reply, grpc.Trailer(&trailer))
		results = append(results, fmt.Sprintf("%s: %v %q %v", call, status.Code(err), reply.Value, trailer["wrote"]))
	}
	return results
}

func TestDialRunsCallsAsAGroupDoes(t *testing.T) {
	opts := []replica.Option{replica.WithKey(notebookPath+"Write", "value"), replica.WithIncomingMetadata("shared"),
		replica.WithReplicatedUnaryInterceptor(markIntercepted)}
	ctx := understudytest.Context(t, pages)
	got := useNotebook(ctx, understudytest.Dial(ctx, new(notebook).register, opts...))
	if want := `List : OK "commit=[1] [] true;" []`; got[len(got)-1] != want {
		t.Errorf("got %s, want %s", got[len(got)-1], want)
	}
	synctest.Test(t, func(t *testing.T) {
		c := understudytest.New(t, 1, new(notebook).register, understudytest.Tables(pages),
			understudytest.ReplicaOptions(opts...))
		for i, want := range useNotebook(t.Context(), c.Dial("client")) {
			if got[i] != want {
				t.Errorf("got %s, but a group has %s", got[i], want)
			}
		}
	})
}

func TestDialSharesTheRowsOfItsContext(t *testing.T) {
	ctx := understudytest.Context(t, pages)
	n := new(notebook)
	n.self = understudytest.Dial(ctx, n.register)
	pages.Put(ctx, "recurse", wrapperspb.String("prepared"))
	reply := new(wrapperspb.StringValue)
	err := n.self.Invoke(ctx, notebookPath+"Write", wrapperspb.String("recurse"), reply)
	if status.Code(err) != codes.FailedPrecondition {
		t.Errorf("a call to the own service returned %v, want FailedPrecondition", err)
	}
	if err := n.self.Invoke(ctx, notebookPath+"List", reply, reply); err != nil || reply.Value != "recurse=prepared;" {
		t.Errorf("List() = %v, %v; want the prepared row", reply, err)
	}
	if err := n.self.Invoke(ctx, notebookPath+"Write", wrapperspb.String("commit"), reply); err != nil {
		t.Fatal(err)
	}
	if _, found := pages.Get(ctx, "commit"); !found {
		t.Error("the context does not have the call's row")
	}
}

func TestScanInUnitTestIgnoresDeletedRows(t *testing.T) {
	ctx := understudytest.Context(t, pages)
	pages.Put(ctx, "kept", wrapperspb.String(""))
	scan := func() {
		for range pages.Scan(ctx, "") {
		}
	}
	before := testing.AllocsPerRun(3, scan)
	for i := range 200 {
		pages.Put(ctx, understudy.Key(i), wrapperspb.String(""))
		pages.Delete(ctx, understudy.Key(i))
	}
	if after := testing.AllocsPerRun(3, scan); after > 2*before {
		t.Errorf("a scan takes %v allocations, and %v after 200 deletions", before, after)
	}
}

func TestContextMayWriteMoreThanOneCall(t *testing.T) {
	ctx := understudytest.Context(t, pages)
	const rows = 20
	large := wrapperspb.String(strings.Repeat("x", 1_000_000))
	for i := range rows {
		pages.Put(ctx, understudy.Key("a", i), large)
	}
	seen := 0
	for range pages.Scan(ctx, "a") {
		if seen < rows/2 {
			pages.Put(ctx, understudy.Key("a", rows+seen), large)
		}
		seen++
	}
	if seen != rows {
		t.Errorf("the scan has %d rows, want %d", seen, rows)
	}
}

func TestScanKeysCopiesNoValue(t *testing.T) {
	const rows, size = 8, 1 << 20
	ctx := understudytest.Context(t, pages)
	for i := range rows {
		pages.Put(ctx, understudy.Key("a", i), wrapperspb.String(strings.Repeat("x", size)))
	}
	pages.Get(understudytest.RestrictToKeys(ctx), "a") // commits the rows

	var before, after runtime.MemStats
	runtime.ReadMemStats(&before)
	keys := slices.Collect(pages.ScanKeys(ctx, "a"))
	runtime.ReadMemStats(&after)
	if bytes := after.TotalAlloc - before.TotalAlloc; len(keys) != rows || bytes >= size {
		t.Errorf("got %d keys for %d bytes, want %d for less than one value", len(keys), bytes, rows)
	}
}
