package executor

import (
	"context"
	"slices"
	"testing"
	"testing/synctest"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/understudy-rpc/understudy"
	"github.com/understudy-rpc/understudy/internal/turn"
	"github.com/understudy-rpc/understudy/orderstate"
	"github.com/understudy-rpc/understudy/replica/internal/state/replies"
)

func TestFullResultQuotaAllowsOnlyFirstSideEffect(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		var got []codes.Code
		handler := func(ctx context.Context, _ any) (any, error) {
			for _, name := range []string{"first", "second"} {
				_, err := understudy.SideEffect(ctx, name, func(context.Context) ([]byte, error) {
					return []byte("result"), nil
				})
				got = append(got, status.Code(err))
			}
			return nil, nil
		}
		m := newMachine(new(lineStore))
		defer m.Close()
		log := &soloEffectLog{2}
		m.SetEffectLog(log)
		m.Lead(t.Context(), 1)
		m.resultBytes.Add(int64(log.EffectQuota())) // as if other turns had filled the quota

		e := request(t, 1, "")
		e.First = 1 // an entry of an earlier epoch would be exempt as a retry
		run(m.NewTurn(&e.Logged), e.OrderInfo, &Invocation{Method: m.app.Method(method), Handler: handler},
			new(replies.Reply))
		if want := []codes.Code{codes.OK, codes.ResourceExhausted}; !slices.Equal(got, want) {
			t.Errorf("the side effects returned %v, want %v", got, want)
		}
	})
}

// A failedJournalLog is the log of a primary whose journal has failed.
type failedJournalLog struct{ soloEffectLog }

func (*failedJournalLog) AwaitEffect(context.Context, orderstate.OrderNum) error {
	return ErrNotDurable
}

func TestFailedJournalDoesNotDenySideEffectOfFormerPrimary(t *testing.T) {
	for epoch, want := range map[orderstate.Epoch]codes.Code{1: codes.Unavailable, 2: codes.Unknown} {
		synctest.Test(t, func(t *testing.T) {
			var got error
			handler := func(ctx context.Context, _ any) (any, error) {
				_, got = understudy.SideEffect(ctx, "charge", func(context.Context) ([]byte, error) { return nil, nil })
				return nil, nil
			}
			m := newMachine(new(lineStore))
			defer m.Close()
			m.SetEffectLog(&failedJournalLog{soloEffectLog{2}})
			m.Lead(t.Context(), epoch)

			e := request(t, 1, "")
			e.First = 1
			run(m.NewTurn(&e.Logged), e.OrderInfo, &Invocation{Method: m.app.Method(method), Handler: handler},
				new(replies.Reply))
			if status.Code(got) != want {
				t.Errorf("in epoch %d, the side effect of epoch 1 returned %v, want %v", epoch, got, want)
			}
		})
	}
}

func TestFailedJournalDoesNotDenySideEffectOfRepeatedPrimaryOnlyHandler(t *testing.T) {
	m := newMachine(new(lineStore))
	defer m.Close()
	m.SetEffectLog(new(failedJournalLog))

	for isRetry, want := range map[bool]codes.Code{false: codes.Unavailable, true: codes.Unknown} {
		r := &primaryRun{t: &Turn{m: m}, ctx: t.Context(), info: turn.EffectInfo{Retry: isRetry}}
		if _, err := r.Perform(t.Context(), &r.env, new(turn.Effect)); status.Code(err) != want {
			t.Errorf("with Retry = %v, the side effect returned %v, want %v", isRetry, err, want)
		}
	}
}
