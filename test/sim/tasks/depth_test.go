package tasks

import (
	"context"
	"strings"
	"testing"
	"time"

	"google.golang.org/protobuf/types/known/structpb"

	"github.com/understudy-rpc/understudy"
)

func TestResultThatIsNestedTooDeeplyNamesTheDepth(t *testing.T) {
	inBubble(t, func(t *testing.T) {
		deep := understudy.NewTask[*text, *structpb.Value]("deep", time.Hour)
		run := func(context.Context, string, *text) (*structpb.Value, error) {
			v := structpb.NewNullValue()
			for range 5000 { // each level has two messages
				v = structpb.NewListValue(&structpb.ListValue{Values: []*structpb.Value{v}})
			}
			return v, nil
		}
		g := start(t, declare(deep.Handle(run, nil)))
		g.do("ann", func(ctx context.Context) { deep.Start(ctx, "ann/1", new(text)) })
		time.Sleep(500 * time.Millisecond)

		got := g.Replica(g.Primary()).Status().Tasks[0].LastError
		if !strings.Contains(got, "nests more than 10000 messages") {
			t.Errorf("the task has failed with %q", got)
		}
	})
}
