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
	testservice.Streaming[editor, pageName, pageName]("Hourly", true, true, editor.hourly),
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

// hourly reports how long each of its waits for an hour has taken.
func (editor) hourly(s grpc.ServerStream) error {
	ctx := s.Context()
	for {
		began := understudy.Now(ctx)
		err := understudy.Wait(ctx, time.Hour, func() bool { return false })
		if !errors.Is(err, understudy.ErrTimeout) {
			return err
		}
		if err := testservice.Send(s, understudy.Now(ctx).Sub(began).String()); err != nil {
			return err
		}
	}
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

func TestUnitRunsStreamsAsAGroupDoes(t *testing.T) {
	release := understudytest.Release{
		Register: func(s grpc.ServiceRegistrar) { s.RegisterService(&editorDesc, editor{}) },
		Tables:   []understudy.Declaration{pages},
		Options:  []replica.Option{replica.WithKey(editorPath+"EditOne", "page")},
	}
	synctest.Test(t, func(t *testing.T) {
		u := release.StartUnit(t)
		checkEditor(t, u.Dial("client"), func(d time.Duration) { advance(t, u, d) })
	})
	synctest.Test(t, func(t *testing.T) {
		checkEditor(t, release.Start(t, 2).Dial("client"), time.Sleep)
	})
}

// openEditor opens a stream of a new unit, and sends one request.
func openEditor(t *testing.T, method, request string) (*understudytest.Unit, grpc.ClientStream) {
	u := understudytest.NewUnit(t, func(s grpc.ServiceRegistrar) { s.RegisterService(&editorDesc, editor{}) },
		understudytest.Tables(pages))
	desc := &grpc.StreamDesc{ClientStreams: true, ServerStreams: true}
	s, err := u.Dial("client").NewStream(t.Context(), desc, editorPath+method)
	if err != nil {
		t.Fatal(err)
	}
	_ = testservice.Send(s, request) // Receive returns the status
	return u, s
}

func TestWriteOfAUnitsContextWakesAStream(t *testing.T) {
	for _, method := range []string{"Await", "Watch"} {
		synctest.Test(t, func(t *testing.T) {
			u, s := openEditor(t, method, "a")
			advance(t, u, time.Second)
			pages.Put(u.Context(), "a", wrapperspb.String(""))
			if got, err := testservice.Receive(s); got != "[a]" {
				t.Errorf("%s sent %q, %v; want the page", method, got, err)
			}
		})
	}
}

func TestAdvanceDoesNotSkipTheTimeoutOfAnOrderedStream(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		u, s := openEditor(t, "Hourly", "")
		advance(t, u, 3*time.Hour+time.Second)
		for range 3 {
			if got, err := testservice.Receive(s); got != "1h0m0s" {
				t.Errorf("the handler has waited for %q, %v; want an hour", got, err)
			}
		}
	})
}
