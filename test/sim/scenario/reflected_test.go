package scenario

import (
	"testing"

	"github.com/understudy-rpc/understudy"
	"github.com/understudy-rpc/understudy/understudytest"
)

// newReflected starts a cluster at Reflected, unless opts select another level. That level leaves
// the most to a takeover, because a reply does not wait for the backups.
func newReflected(
	t testing.TB, n int, register understudytest.Register, opts ...understudytest.Option,
) *understudytest.Cluster {
	t.Helper()
	return understudytest.New(t, n, register,
		append([]understudytest.Option{understudytest.Level(understudy.Reflected)}, opts...)...)
}
