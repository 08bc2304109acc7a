package understudytest_test

import (
	"context"
	"crypto/rand"
	"testing"
	"testing/synctest"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/protobuf/types/known/wrapperspb"

	"github.com/understudy-rpc/understudy"
	"github.com/understudy-rpc/understudy/internal/testutil/testservice"
	"github.com/understudy-rpc/understudy/understudytest"
)

const login = "/test.Tokens/Login"

// tokenRelease returns a service whose method login stores the result of newToken.
func tokenRelease(version string, newToken func() string) understudytest.Release {
	tokens := understudy.NewTable[*wrapperspb.StringValue]("tokens")
	desc := testservice.Describe("test.Tokens", testservice.Unary("Login",
		func(_ any, ctx context.Context, user *wrapperspb.StringValue) (*wrapperspb.StringValue, error) {
			tokens.Put(ctx, understudy.Key(user.Value), wrapperspb.String(newToken()))
			return user, nil
		}))
	return understudytest.Release{Version: version, Tables: []understudy.Declaration{tokens},
		Register: func(s grpc.ServiceRegistrar) { s.RegisterService(&desc, struct{}{}) }}
}

func TestMismatchFailsTheTest(t *testing.T) {
	random := tokenRelease("1", rand.Text)
	constant := tokenRelease("2", func() string { return "token" })
	wait := func(*understudytest.Cluster) { time.Sleep(time.Second) }
	const row = `"ada"`

	for name, test := range map[string]struct {
		release understudytest.Release
		options []understudytest.Option
		before  func(*understudytest.Cluster) // precedes the call
		after   func(*understudytest.Cluster)
		want    []string // the parts of the failure, if the test must fail
	}{
		"deterministic":     {release: constant, after: wait},
		"after the repair":  {release: random, after: wait, want: []string{login, "tokens", row}},
		"at the test's end": {release: random, want: []string{login, "tokens", row}},
		"allowed": {release: random, after: wait,
			options: []understudytest.Option{understudytest.AllowMismatches()}},
		"before the backups crash": {release: random, want: []string{login}, after: func(c *understudytest.Cluster) {
			wait(c)
			c.PowerCut(0, 1, 2)
		}},
		"before Deploy": {release: random, want: []string{login}, after: func(c *understudytest.Cluster) {
			wait(c)
			c.Start(c.AddReplica())
			c.AwaitInSync(4)
			_ = c.Deploy(constant, 3)
		}},
		"after Deploy": {release: constant, after: wait, before: func(c *understudytest.Cluster) {
			_ = c.Deploy(random, 2)
		}},
	} {
		t.Run(name, func(t *testing.T) {
			r := new(recorder)
			synctest.Test(t, func(t *testing.T) {
				r.TB = t
				c := test.release.Start(r, 3, test.options...)
				if test.before != nil {
					test.before(c)
				}
				user := wrapperspb.String("ada")
				if err := c.Dial("client").Invoke(t.Context(), login, user, user); err != nil {
					t.Error(err)
				}
				if test.after != nil {
					test.after(c)
				}
			})

			if test.want != nil {
				r.wantError(t, test.want...)
			} else if len(r.errors) > 0 {
				t.Errorf("the test has failed: %q", r.errors)
			}
		})
	}
}
