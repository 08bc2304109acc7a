package main

import (
	"fmt"
	"testing"

	"github.com/understudy-rpc/understudy/replica"
)

// Two shards are restored at different times, and both forget a move from s1 to s2.
func TestAdoptNamesAGroupThatNeedsItAgain(t *testing.T) {
	t.Parallel()
	e := newArchiveEnv(t)
	stop := map[string]func(){}
	for _, shard := range []string{"s1", "s2"} {
		stop[shard] = e.start(replica.WithShard(shard))
		e.await(`"Ready": true`, "status depot."+shard+" -o json")
	}
	e.want(exitOK, "", "shards init depot --yes")
	e.want(exitOK, "", "shards save depot FILE")
	e.want(exitOK, "", "shards move depot depot.s2 --slots 0-9")

	restore := func(shard string) {
		id := e.await(`"ID": "(\w+)"`, "status depot."+shard+" -o json")[1]
		stop[shard]()
		stop[shard] = e.start(replica.WithShard(shard))
		e.want(exitOK, "", fmt.Sprintf("snapshot restore depot.%s FILE/depot.%[1]s.snap --replaces %s", shard, id))
	}
	restore("s1")
	e.want(exitOK, "delete 10 outdated", "shards adopt depot depot.s1 --yes")
	restore("s2")
	e.want(exitDegraded, "run understudyctl shards adopt depot depot.s1 again", "shards adopt depot depot.s2 --yes")
	e.want(exitOK, "adopt 10 slots, 10 of them without data", "shards adopt depot depot.s1 --yes")
	e.want(exitOK, "", "shards list depot")

	// The operator is about to adopt a second group that was restored at the same time.
	restore("s1")
	restore("s2")
	e.want(exitOK, "shards adopt depot depot.s2", "shards adopt depot depot.s1 --yes")
	e.want(exitOK, "", "shards adopt depot depot.s2 --yes")
	e.want(exitOK, "", "shards list depot")
}
