package forward

import (
	"strconv"
	"testing"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/understudy-rpc/understudy/internal/client"
)

func TestUnknownOutcomeIsRetryableOnlyWithAKey(t *testing.T) {
	for _, tt := range []struct {
		err                 error
		withoutKey, withKey codes.Code
	}{
		{client.ErrClosed, codes.Unknown, codes.Unavailable},
		{&client.Error{Kind: client.Unknown}, codes.Unknown, codes.Unavailable},
		{&client.Error{Kind: client.DataLoss}, codes.Unknown, codes.Unavailable},
		{&client.Error{Kind: client.Canceled, Sent: true}, codes.Unknown, codes.Unavailable},
		{&client.Error{Kind: client.Unknown, Cause: client.ErrPoison}, codes.Unknown, codes.Unknown},
		{&client.Error{Kind: client.Down}, codes.Unavailable, codes.Unavailable},
		{status.Error(codes.DataLoss, "from the handler"), codes.DataLoss, codes.DataLoss},
	} {
		for hasKey, want := range map[bool]codes.Code{false: tt.withoutKey, true: tt.withKey} {
			c := &Call{Request: Request{Retryable: hasKey}}
			if got := status.Code(c.Status(t.Context(), tt.err)); got != want {
				t.Errorf("%#v, key %v: got %v, want %v", tt.err, hasKey, got, want)
			}
		}
	}
}

func TestPrincipalsDoNotShareRetryBuffers(t *testing.T) {
	f := &Forwarder{pool: &pool{dial: func() (*grpc.ClientConn, error) { return nil, nil }}}
	begin := func(r Request) *Call {
		c, err := f.Begin(r)
		if err != nil {
			t.Fatal(err)
		}
		return c
	}
	stream := begin(Request{Principal: "ada", Streaming: true})
	large := begin(Request{Principal: "bob", Message: make([]byte, 1<<20)})
	if begin(Request{Principal: "ada"}).conn != begin(Request{Principal: "bob"}).conn || len(f.pool.conns) != 3 {
		t.Errorf("got %d sessions, want one for each principal and one for small calls", len(f.pool.conns))
	}
	large.End()
	if begin(Request{Principal: "ada", Streaming: true}).conn != stream.conn {
		t.Error("a principal received a second session")
	}
	if begin(Request{Principal: "eve", Streaming: true}).conn != large.conn {
		t.Error("an idle session was not reused")
	}
	if begin(Request{Streaming: true}).conn == begin(Request{}).conn {
		t.Error("an anonymous stream shares its session with unary calls")
	}
	for i := range 100 {
		begin(Request{Principal: strconv.Itoa(i), Streaming: true})
	}
	if got := len(f.pool.conns); got != maxDedicated+1 {
		t.Errorf("got %d sessions, want %d", got, maxDedicated+1)
	}
}
