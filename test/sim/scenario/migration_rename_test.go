package scenario

import (
	"context"
	"testing"
	"testing/synctest"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/protobuf/types/known/wrapperspb"

	"github.com/understudy-rpc/understudy"
	"github.com/understudy-rpc/understudy/replica"
	"github.com/understudy-rpc/understudy/understudytest"
)

// This is the recipe of docs/guides/migrations.md. It renames a table and a timer.
func TestRenameKeepsTTLsAndTimers(t *testing.T) {
	t.Parallel()
	users := understudy.NewTable[*wrapperspb.StringValue]("users")
	customers := rowTable
	trialEnd := understudy.NewTimer("trial-end")
	rename := understudy.NewMigration("rename")
	move := func(ctx context.Context, key understudy.Path, u *wrapperspb.StringValue) error {
		customers.Put(ctx, key, u, users.TTLOf(ctx, key))
		users.Delete(ctx, key)
		if at, ok := trialEnd.Due(ctx, key); ok {
			later.Set(ctx, key, at)
			trialEnd.Cancel(ctx, key)
		}
		return nil
	}
	f := funcs{"create": func(ctx context.Context, _ understudy.Path) error {
		users.Put(ctx, "guest", wrapperspb.String("row"), understudy.TTL(40*time.Second))
		users.Put(ctx, "trial", wrapperspb.String("row"))
		trialEnd.Set(ctx, "trial", understudy.Now(ctx).Add(40*time.Second))
		return nil
	}}
	release := func(version string, declared ...understudy.Declaration) understudytest.Release {
		return understudytest.Release{Version: version, Tables: append(declared, customers, later.Handle(markFired)),
			RegisterState: func(s grpc.ServiceRegistrar) replica.Snapshotter {
				s.RegisterService(&funcsDesc, f)
				return nil
			}}
	}
	synctest.Test(t, func(t *testing.T) {
		g := &rowGroup{t: t, Cluster: release("1", users, trialEnd.Handle(markFired)).Start(t, 2)}
		g.conn = g.Dial("client")
		g.want(funcsAll, "guest", "create", "")
		due := time.Now().Add(40 * time.Second)
		mustSucceed(t, g.Deploy(release("2", users, trialEnd.Handle(markFired), users.Migrate(rename, move))))
		time.Sleep(time.Second)
		mustSucceed(t, g.Deploy(release("3", rename.Finished())))
		if time.Until(due) < 30*time.Second {
			t.Fatalf("the upgrades ended only %v before the TTL, which now gets a grace period", time.Until(due))
		}
		time.Sleep(time.Until(due) - 100*time.Millisecond)
		g.want(funcsAll, "guest", "", "row")
		g.want(funcsAll, "trial", "", "row")
		time.Sleep(200 * time.Millisecond)
		g.want(funcsAll, "guest", "", "")
		g.want(funcsAll, "trial", "", "rowfired")
	})
}
