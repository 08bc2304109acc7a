package scenario

import (
	"context"
	"fmt"
	"log/slog"
	"testing"
	"testing/synctest"
	"time"

	"github.com/understudy-rpc/understudy"
	disks "github.com/understudy-rpc/understudy/journal"
	"github.com/understudy-rpc/understudy/replica"
	"github.com/understudy-rpc/understudy/understudytest"
)

// These tests stop replicas while the primary still has something to order.

func TestEvictedBackupKeepsItsFinalCheckpoint(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		var log logRecorder
		d := newDeployment(t, 3, disks.Sync, replica.WithLogger(slog.New(slog.NewTextHandler(&log, nil))))
		d.Store().SetLatency(time.Millisecond)
		defer d.addContinuously(4)()
		time.Sleep(50 * time.Millisecond)

		d.stop((d.Primary() + 1) % 3)
		if warnings := log.lines("stopping without a checkpoint"); len(warnings) > 0 {
			t.Errorf("the backup has written no checkpoint: %q", warnings)
		}
	})
}

// payingGroup is a group of three with journals, whose function "pay" has a slow side effect.
type payingGroup struct {
	*rowGroup
	version string // of the next process that starts
}

func newPayingGroup(t *testing.T, effect time.Duration) *payingGroup {
	pay := func(ctx context.Context, key understudy.Path) error {
		if err := sleepInEffect(ctx, effect); err != nil {
			return err
		}
		return appendTo(ctx, key, "paid")
	}

	g := &payingGroup{version: "1"}
	g.rowGroup = newFuncs(t, 3, func() funcs { return funcs{"pay": pay} },
		understudytest.Journals(disks.Sync), understudytest.Level(understudy.Stable),
		understudytest.EachReplica(func(string) []replica.Option {
			return []replica.Option{replica.WithVersion(g.version), replica.WithCompatibleVersions("0")}
		}))
	return g
}

// stopBackups returns the primary, which remains.
func (g *payingGroup) stopBackups() (primary int) {
	primary = g.Primary()
	g.Stop((primary + 1) % 3)
	g.Stop((primary + 2) % 3)
	return primary
}

// upgrade starts a release that is quarantined if it has to replay a log.
func (g *payingGroup) upgrade() {
	g.version = "2"
	for i := range 3 {
		g.Start(i)
	}
	g.conn = g.Dial("client")
}

func TestSlowSideEffectDoesNotPreventTheFinalCheckpoint(t *testing.T) {
	t.Parallel()
	for _, effect := range []time.Duration{100 * time.Millisecond, 900 * time.Millisecond, 2 * time.Second} {
		t.Run(fmt.Sprint(effect), func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				g := newPayingGroup(t, effect)
				go g.call(3*time.Second, funcsRun, "order", "pay") //nolint:errcheck // the stop may fail it
				time.Sleep(20 * time.Millisecond)

				primary := g.stopBackups()
				time.Sleep(3 * time.Second)
				g.Stop(primary)

				g.upgrade()
				g.want(funcsRun, "order", "", "paid")
			})
		})
	}
}

func TestClosedSessionDoesNotPreventTheFinalCheckpoint(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		g := newPayingGroup(t, 0)
		g.want(funcsRun, "order", "pay", "paid")

		primary := g.stopBackups()
		mustSucceed(t, g.conn.Close())
		time.Sleep(time.Second)
		g.Stop(primary)

		g.upgrade()
		g.want(funcsRun, "order", "", "paid")
	})
}

func TestResultIsOrderedOnceTheGroupCanContinue(t *testing.T) {
	t.Parallel()
	for name, resume := range map[string]func(g *payingGroup, primary int){
		"evicted backup starts":  func(g *payingGroup, primary int) { g.Start((primary + 1) % 3) },
		"retained backup starts": func(g *payingGroup, primary int) { g.Start((primary + 2) % 3) },
		"floor is lowered":       func(g *payingGroup, _ int) { g.SetMinInSync(1) },
	} {
		t.Run(name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				g := newPayingGroup(t, 2*time.Second)
				wait := g.start(funcsRun, "order", "pay", "paid")

				primary := g.stopBackups()
				time.Sleep(3 * time.Second)
				resume(g, primary)
				wait()
			})
		})
	}
}
