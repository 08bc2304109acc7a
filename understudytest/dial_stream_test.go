package understudytest_test

import (
	"context"
	"errors"
	"fmt"
	"io"
	"slices"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/metadata"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/types/known/emptypb"
	"google.golang.org/protobuf/types/known/wrapperspb"

	"github.com/understudy-rpc/understudy"
	"github.com/understudy-rpc/understudy/internal/testutil/testservice"
	"github.com/understudy-rpc/understudy/replica"
	"github.com/understudy-rpc/understudy/understudytest"
)

// editor is a service whose requests name a page, and also what the handler does.
type editor struct{}

type pageName = *wrapperspb.StringValue

const editorPath = "/understudytest.Editor/"

var editorDesc = testservice.Describe("understudytest.Editor",
	testservice.Streaming[editor, pageName, pageName]("Edit", true, true, editor.edit),
	testservice.Streaming[editor, pageName, pageName]("EditOne", true, true, editor.edit),
	testservice.Streaming[editor, pageName, pageName]("Await", true, true, editor.await),
	testservice.Streaming[editor, pageName, pageName]("Watch", true, true, editor.await).ReadOnly())

func (editor) edit(s grpc.ServerStream) error {
	ctx := s.Context()
	understudy.StreamState(ctx, new(emptypb.Empty))
	for {
		name, err := testservice.Receive(s)
		if errors.Is(err, io.EOF) {
			return nil
		}
		if err != nil {
			pages.Put(ctx, "cleanup", wrapperspb.String(""))
			return err
		}

		pages.Put(ctx, understudy.Path(name), wrapperspb.String(""))
		switch name {
		case "refuse":
			return status.Error(codes.OutOfRange, "refused")
		case "panic":
			panic("in the handler")
		case "effect":
			_, err := understudy.SideEffect(ctx, name, func(context.Context) ([]byte, error) { return nil, nil })
			return err
		}
		if err := testservice.Send(s, fmt.Sprint(name, metadata.ValueFromIncomingContext(ctx, "page"))); err != nil {
			return err
		}
	}
}

// await waits for a request and for its page, and then lists all pages.
func (editor) await(s grpc.ServerStream) error {
	ctx := s.Context()
	var wanted atomic.Pointer[string]
	understudy.Go(ctx, func(context.Context) {
		if name, err := testservice.Receive(s); err == nil {
			wanted.Store(&name)
		}
	})

	var names []understudy.Path
	err := understudy.Wait(ctx, 2*time.Second, func() bool {
		names = slices.Sorted(pages.ScanKeys(ctx, ""))
		return wanted.Load() != nil && slices.Contains(names, understudy.Key(*wanted.Load()))
	})
	if err != nil {
		return err
	}
	return testservice.Send(s, fmt.Sprint(names))
}

// checkEditor uses streams that end in every way. advance lets time pass.
func checkEditor(t *testing.T, conn grpc.ClientConnInterface, advance func(time.Duration)) {
	open := func(ctx context.Context, method string, requests ...string) grpc.ClientStream {
		s, err := conn.NewStream(ctx, &grpc.StreamDesc{ClientStreams: true, ServerStreams: true}, editorPath+method)
		if err != nil {
			t.Fatal(err)
		}
		for _, request := range requests {
			_ = testservice.Send(s, request) // Receive returns the status
		}
		return s
	}
	expect := func(s grpc.ClientStream, outcomes ...string) {
		t.Helper()
		for _, want := range outcomes {
			got, err := testservice.Receive(s)
			if errors.Is(err, io.EOF) {
				got = "EOF"
			} else if err != nil {
				got = status.Code(err).String()
			}
			if got != want {
				t.Errorf("got %q (%v), want %q", got, err, want)
			}
		}
	}

	ctx := t.Context()
	ordered := open(ctx, "Await", "cleanup")
	readOnly := open(ctx, "Watch", "cleanup")
	expect(open(ctx, "Edit", "a", "refuse"), "a[]", "OutOfRange")
	expect(open(ctx, "Edit", "panic"), "Internal")
	expect(open(ctx, "Edit", "effect"), "FailedPrecondition")
	expect(open(ctx, "EditOne", "b"), "InvalidArgument")
	expect(open(metadata.AppendToOutgoingContext(ctx, "page", "b"), "EditOne", "b", "x"), "b[b]", "FailedPrecondition")

	closed := open(ctx, "Edit", "c")
	_ = closed.CloseSend() // never fails
	expect(closed, "c[]", "EOF")

	canceled, cancel := context.WithCancel(ctx)
	expect(open(canceled, "Edit", "d"), "d[]")
	cancel()
	expect(ordered, "[a b c cleanup d]", "EOF")
	expect(readOnly, "[a b c cleanup d]", "EOF")

	late := open(ctx, "Await", "missing")
	advance(2 * time.Second)
	expect(late, "DeadlineExceeded")
}

func TestDialRunsStreamsAsAGroupDoes(t *testing.T) {
	register := func(s grpc.ServiceRegistrar) { s.RegisterService(&editorDesc, editor{}) }
	key := replica.WithKey(editorPath+"EditOne", "page")
	synctest.Test(t, func(t *testing.T) {
		ctx := understudytest.Context(t, pages)
		checkEditor(t, understudytest.Dial(ctx, register, key), func(d time.Duration) {
			if err := understudytest.FireTimers(ctx, d); err != nil {
				t.Fatal(err)
			}
		})
	})
	synctest.Test(t, func(t *testing.T) {
		c := understudytest.New(t, 2, register, understudytest.Tables(pages), understudytest.ReplicaOptions(key))
		checkEditor(t, c.Dial("client"), time.Sleep)
	})
}
