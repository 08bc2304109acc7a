package replay

import "context"

// A ValidatorHook receives a function that checks the invariants of a new replica's structures.
// That function changes nothing, and may be called at any time, even after the replica has stopped.
type ValidatorHook func(validate func() error)

type validatorKey struct{}

// WithValidatorHook returns a context that makes a replica call hook once. A nil hook has no
// effect.
func WithValidatorHook(ctx context.Context, hook ValidatorHook) context.Context {
	return context.WithValue(ctx, validatorKey{}, hook)
}

// ValidatorHookFrom returns the argument of WithValidatorHook, or nil.
func ValidatorHookFrom(ctx context.Context) ValidatorHook {
	hook, _ := ctx.Value(validatorKey{}).(ValidatorHook)
	return hook
}
