package replica_test

import (
	"context"
	"errors"
	"fmt"
	"log/slog"
	"slices"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"github.com/understudy-rpc/understudy/replica"
	"github.com/understudy-rpc/understudy/understudytest"
)

// anyOrder answers as its maps come.
func mapOrderError(_ context.Context, value string) error {
	if value != "keys" {
		return nil
	}
	keys := map[int]bool{}
	for i := range 50 {
		keys[i] = true
	}
	var all []int
	for i := range keys {
		all = append(all, i)
	}
	return errors.New(fmt.Sprint(all))
}

// A service that answers by the order of a map differs from replica to replica: the log names the
// method and the turn, and the backups stay in sync, because their state is equal.
func TestMismatchNamesMethodAndEntry(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		var log logBuffer
		c := newPingCluster(t, mapOrderError, understudytest.Logger(slog.New(slog.NewTextHandler(&log, nil))))
		conn := c.Dial("client")
		mustSend(t, conn, "first")
		before := c.View().InSync
		if _, err := send(t.Context(), conn, "keys"); err == nil {
			t.Error("it has no error")
		}
		time.Sleep(time.Second)
		c.AwaitInSync(3)
		for i := range 3 {
			if n := c.Replica(i).Status().Mismatches; n != uint64(min(i, 1)) {
				t.Errorf("replica %d has found %d differences", i, n)
			}
		}
		for _, m := range before[1:] {
			if !c.View().IsInSync(m) {
				t.Errorf("%v was evicted", m)
			}
		}
		if got := log.grep("level=WARN", "a turn has said something else", "/testing.testpb.v1.TestService/Ping",
			"orderNum=3 ", `differs="status or metadata"`, "anotherBuild=false"); len(got) != 2 {
			t.Errorf("the log has %q", got)
		}
		mustSend(t, conn, "last")
		wantExecutedOnce(t, agreedTurns(t, c, 0, 1, 2), "first", "keys", "last")
	})
}

// Another build of the service may write a text otherwise: that is named, and nobody leaves.
func TestOtherBuildMayDifferInErrorText(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		var log logBuffer
		c := newPingCluster(t, mapOrderError, understudytest.Logger(slog.New(slog.NewTextHandler(&log, nil))),
			understudytest.EachReplica(func(host string) []replica.Option {
				return []replica.Option{replica.WithBuild(uint64(len(host)) + uint64(host[len(host)-1]))}
			}))
		conn, before := c.Dial("client"), fmt.Sprint(c.View().InSync)
		for range 3 {
			_, _ = send(t.Context(), conn, "keys")
			time.Sleep(2 * time.Second)
		}
		if after := fmt.Sprint(c.View().InSync); after != before {
			t.Errorf("in-sync were %s, and are %s", before, after)
		}
		for i := range 3 {
			if n := c.Replica(i).Status().Mismatches; n != uint64(min(i, 1)*3) {
				t.Errorf("replica %d has found %d differences", i, n)
			}
		}
		if d := c.Replica(1).Status().FirstMismatch; d == nil || d.OrderNum != 2 || d.Detail != "status or metadata" ||
			d.Method != "/testing.testpb.v1.TestService/Ping" {
			t.Errorf("the first difference is %+v", d)
		}
		if got := log.grep("level=ERROR", "a turn has said something else", "anotherBuild=true"); len(got) != 6 {
			t.Errorf("the log has %d lines: %s", len(got), strings.Join(got, ""))
		}
		// Whoever leads next differs from the others by what was said before, and that is no news.
		c.Kill(0)
		mustSend(t, conn, "last")
		time.Sleep(time.Second)
	})
}

// with are the lines that have all the words.
func (l *logBuffer) grep(substr ...string) (found []string) {
	l.mu.Lock()
	defer l.mu.Unlock()
	for line := range strings.Lines(l.b.String()) {
		if !slices.ContainsFunc(substr, func(w string) bool { return !strings.Contains(line, w) }) {
			found = append(found, line)
		}
	}
	return found
}
