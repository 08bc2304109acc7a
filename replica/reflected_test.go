package replica_test

import (
	"testing"

	"github.com/understudy-rpc/understudy"
	"github.com/understudy-rpc/understudy/understudytest"
)

// newReflected starts a cluster at Reflected, unless opts select another level. That level leaves
// the most to a takeover, because a reply does not wait for the backups.
func newReflected[R understudytest.Register](
	t testing.TB, n int, register R, opts ...understudytest.Option,
) *understudytest.Cluster {
	t.Helper()
	return understudytest.New(t, n, register,
		append([]understudytest.Option{understudytest.Level(understudy.Reflected)}, opts...)...)
}
