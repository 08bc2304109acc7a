package replay

import "context"

// A CommitHook is called before a replica applies the encoded writes of the turn with the given
// order number. It is called concurrently, and must neither block nor modify the writes.
type CommitHook func(orderNum uint64, writes []byte)

type commitKey struct{}

// WithCommitHook returns a context that makes a replica call hook. A nil hook has no effect.
func WithCommitHook(ctx context.Context, hook CommitHook) context.Context {
	return context.WithValue(ctx, commitKey{}, hook)
}

// CommitHookFrom returns the argument of WithCommitHook, or nil.
func CommitHookFrom(ctx context.Context) CommitHook {
	hook, _ := ctx.Value(commitKey{}).(CommitHook)
	return hook
}
