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

// mapOrderError fails the request "keys" with a message that depends on map iteration order.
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

// If a reply depends on map order, the backups log the method and entry. They stay in-sync, because
// their state matches the primary's.
func TestMismatchNamesMethodAndEntry(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		var log logBuffer
		c := startPings(t, mapOrderError, understudytest.AllowMismatches(),
			understudytest.Logger(slog.New(slog.NewTextHandler(&log, nil))))
		conn := c.Dial("client")
		mustSend(t, conn, "first")
		before := c.View().InSync
		if _, err := send(t.Context(), conn, "keys"); err == nil {
			t.Error("call succeeded, want an error")
		}
		time.Sleep(time.Second)
		c.AwaitInSync(3)
		for i := range 3 {
			if n := c.Replica(i).Status().Mismatches; n != uint64(min(i, 1)) {
				t.Errorf("replica %d: Mismatches = %d, want 0 on the primary and 1 on backups", i, n)
			}
		}
		for _, m := range before[1:] {
			if !c.View().IsInSync(m) {
				t.Errorf("%v was evicted", m)
			}
		}
		if got := log.grep("level=WARN", "handler output differs", "/testing.testpb.v1.TestService/Ping",
			"order_num=3 ", `mismatch="status or metadata"`, "different_build=false"); len(got) != 2 {
			t.Errorf("mismatch warnings = %q, want one per backup", got)
		}
		mustSend(t, conn, "last")
		wantExecutedOnce(t, agreedTurns(t, c, 0, 1, 2), "first", "keys", "last")
	})
}

// A different build may word an error differently. The mismatch is logged, but no backup is
// evicted.
func TestOtherBuildMayDifferInErrorText(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		var log logBuffer
		c := startPings(t, mapOrderError, understudytest.AllowMismatches(),
			understudytest.Logger(slog.New(slog.NewTextHandler(&log, nil))),
			understudytest.EachReplica(func(host string) []replica.Option {
				return []replica.Option{pingStreams,
					replica.WithBuild(uint64(len(host)) + uint64(host[len(host)-1]))}
			}))
		conn := c.Dial("client")
		before := fmt.Sprint(c.View().InSync)
		for range 3 {
			_, _ = send(t.Context(), conn, "keys")
			time.Sleep(2 * time.Second)
		}
		if after := fmt.Sprint(c.View().InSync); after != before {
			t.Errorf("in-sync set changed from %s to %s", before, after)
		}
		for i := range 3 {
			if n := c.Replica(i).Status().Mismatches; n != uint64(min(i, 1)*3) {
				t.Errorf("replica %d: Mismatches = %d, want 0 on the primary and 3 on backups", i, n)
			}
		}
		if d := c.Replica(1).Status().FirstMismatch; d == nil || d.OrderNum != 2 || d.Detail != "status or metadata" ||
			d.Method != "/testing.testpb.v1.TestService/Ping" {
			t.Errorf("FirstMismatch = %+v, want the status of Ping at entry 2", d)
		}
		if got := log.grep("level=ERROR", "handler output differs", "different_build=true"); len(got) != 6 {
			t.Errorf("got %d mismatch log lines, want 6: %s", len(got), strings.Join(got, ""))
		}
		// The earlier mismatches must not disrupt the group after a failover.
		c.Kill(0)
		mustSend(t, conn, "last")
		time.Sleep(time.Second)
	})
}

// grep returns the log lines that contain all of the substrings.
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
