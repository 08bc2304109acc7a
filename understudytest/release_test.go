package understudytest_test

import (
	"testing"
	"testing/synctest"

	"google.golang.org/grpc"
	"google.golang.org/protobuf/types/known/wrapperspb"

	"github.com/understudy-rpc/understudy"
	"github.com/understudy-rpc/understudy/understudytest"
)

func TestDeployUpgradesEveryShard(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		rows := understudy.NewTable[*wrapperspb.StringValue]("rows")
		release := func(version string, declared ...understudy.Declaration) understudytest.Release {
			return understudytest.Release{Version: version, Tables: append(declared, rows),
				Register: func(s grpc.ServiceRegistrar) { registerCounter(s) }}
		}
		c := release("1").Start(t, 0)
		shards := []*understudytest.Cluster{c.AddShard("s1", 2), c.AddShard("s2", 2)}
		c.InitShards()
		if err := c.Deploy(release("2", understudy.NewMigration("m"))); err != nil {
			t.Fatal(err)
		}
		for _, s := range shards {
			for i := range 2 {
				if len(s.Replica(i).Status().Migrations) != 1 {
					t.Errorf("replica %d of %s still runs release 1", i, s.Group())
				}
			}
		}
	})
}
