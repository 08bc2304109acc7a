package main

import (
	"context"
	"errors"
	"fmt"
	"net"
	"strings"
	"testing"

	"google.golang.org/grpc"
	"google.golang.org/grpc/credentials/insecure"

	"github.com/understudy-rpc/understudy/interceptor"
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

func TestAdoptNeedsAChoiceForUnsentCalls(t *testing.T) {
	t.Parallel()
	e := newArchiveEnv(t)
	start := func() (stop func()) {
		refuse := func(context.Context, string) (net.Conn, error) { return nil, errors.New("unreachable") }
		conn, err := grpc.NewClient("replicated://"+e.etcd+"/depot", append(interceptor.DialOptions(),
			grpc.WithTransportCredentials(insecure.NewCredentials()), grpc.WithContextDialer(refuse))...)
		must(t, err)
		t.Cleanup(func() { _ = conn.Close() })
		e.service.self = conn
		return e.start(replica.WithCallees(conn))
	}
	stop := start()
	e.await(`"Ready": true`, "status depot -o json")
	e.want(exitOK, "", "call depot Post {}")
	e.want(exitOK, "", "shards init depot --yes")
	e.want(exitOK, "", "snapshot save depot FILE")
	restore := func() {
		command := e.restoreCommand()
		stop()
		stop = start()
		e.want(exitOK, "", command)
	}

	restore()
	const choices = "--unsent-calls send .*--unsent-calls hold"
	e.want(exitOK, "will adopt 4096 slots.*"+choices, "shards adopt depot depot --dry-run")
	e.want(exitUsage, choices, "shards adopt depot depot") // a declined prompt would be exitFailed
	e.want(exitUsage, choices, "shards adopt depot depot --yes")
	e.want(exitDegraded, "no group serves slots", "shards list depot")
	e.want(exitOK, "stay dead letters", "shards adopt depot depot --yes --unsent-calls hold")
	e.want(exitOK, "Notify", "dead-letters list depot")
	wantSent := func() {
		t.Helper()
		code, out, _ := ctl(e.args("dead-letters list depot")...)
		if code != exitOK || strings.Contains(out, "Notify") {
			t.Errorf("the list has the exit code %d, or the call is still a dead letter:\n%s", code, out)
		}
	}
	e.want(exitOK, "", "dead-letters retry depot --all")
	wantSent()

	restore()
	e.want(exitOK, "will be sent", "shards adopt depot depot --yes --unsent-calls send")
	wantSent()
}
