package transport

import (
	"strings"
	"testing"

	"google.golang.org/grpc/metadata"

	"github.com/understudy-rpc/understudy/internal/wire"
)

// A gateway passes a task's key on, but not its context.
func TestMarkedKeyMarksACallAsThatOfATask(t *testing.T) {
	plain := strings.Repeat("0123456789abcdef", 2)
	for key, want := range map[string]bool{plain: false, wire.MarkKey(plain): true} {
		ctx := metadata.AppendToOutgoingContext(t.Context(), wire.IdempotencyKey, key)
		md, _, err := wire.SplitMetadata(metadataPrefix(ctx, []string{wire.IdempotencyKey, wire.TaskKey}, ""))
		if got := len(md[wire.TaskKey]) > 0; got != want || err != nil {
			t.Errorf("the key %s gives the metadata %v, %v", key, md, err)
		}
	}
}
