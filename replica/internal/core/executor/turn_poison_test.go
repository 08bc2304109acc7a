package executor

import (
	"slices"
	"testing"

	"google.golang.org/grpc"
	"google.golang.org/protobuf/types/known/wrapperspb"

	"github.com/understudy-rpc/understudy/orderstate"
)

// skipGuard skips the execution of each kind that has the given order number.
type skipGuard map[ExecutionKind]orderstate.OrderNum

func (g skipGuard) Enter(t Execution) (string, bool) { return "", g[t.Kind] != t.OrderNum }
func (skipGuard) Resume(string)                      {}
func (skipGuard) Leave(string)                       {}
func (skipGuard) Isolates(int64) bool                { return false }

func TestSkippingPoisonEntryEndsStreamingCall(t *testing.T) {
	handler := func(r *chatState, stream grpc.ServerStream) error {
		r.lines = append(r.lines, "start")
		defer func() { r.lines = append(r.lines, "cleanup") }()
		for m := new(wrapperspb.StringValue); ; r.lines = append(r.lines, m.Value) {
			if err := stream.RecvMsg(m); err != nil {
				return err
			}
		}
	}
	primary := newScript(t, true, handler)
	id := primary.open(1, "") // order number 3
	primary.send(id, "message")
	primary.control(id, orderstate.Abort)

	for _, tc := range []struct {
		name  string
		skip  skipGuard
		lines []string
		code  string
	}{
		{"opening", skipGuard{CallExecution: 3}, nil, "Aborted"},
		{"message", skipGuard{CallExecution: 4}, []string{"start", "cleanup"}, "Aborted"},
		{"cleanup", skipGuard{CleanupExecution: 3}, []string{"start", "message"}, "Canceled"},
		{"message and cleanup", skipGuard{CallExecution: 4, CleanupExecution: 3}, []string{"start"}, "Aborted"},
	} {
		t.Run(tc.name, func(t *testing.T) {
			s := newScript(t, true, handler)
			s.SetGuard(tc.skip)
			for turns := slices.Clone(primary.ordered); len(turns) > 0; {
				s.Replay(t.Context(), &turns, func([]Entry) {})
			}
			if method, _ := s.NonResumableStreams(); method != "" {
				t.Error("the call still prevents snapshots")
			}
			s.DrainStreams()
			if code := s.received(id); code != tc.code || !slices.Equal(s.state.lines, tc.lines) {
				t.Errorf("the call ended with %s after %q, want %s after %q", code, s.state.lines, tc.code, tc.lines)
			}
		})
	}
}
