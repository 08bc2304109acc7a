package executor

import (
	"context"
	"slices"
	"testing"
	"testing/synctest"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/understudy-rpc/understudy"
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
