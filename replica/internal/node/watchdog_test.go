package node

import (
	"strings"
	"testing"
	"testing/synctest"

	"github.com/understudy-rpc/understudy/election/memory"
	"github.com/understudy-rpc/understudy/internal/clock"
	"github.com/understudy-rpc/understudy/internal/logs"
	"github.com/understudy-rpc/understudy/internal/tables"
	"github.com/understudy-rpc/understudy/internal/wire"
	"github.com/understudy-rpc/understudy/journal"
	"github.com/understudy-rpc/understudy/replica/internal/core/executor"
)

// The watchdog restarts its timer whenever logSlowHandlers returns a different handler.
func TestBlockingHandlerIsNotHiddenByAnother(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		in := newIncarnation(t.Context(), New(t.Context(), Config{
			Name: "a", Store: memory.NewStore().Client("test"), Journal: new(journal.Memory), MemoryLimit: 16 << 20,
			Protocol: wire.Protocol, Log: logs.Default(), Clock: clock.System(),
		}))
		read := &executor.Invocation{Method: executor.NewMethod("/a.B/Get", nil, nil, executor.ChainInterceptors(nil))}
		slot, err := in.machine.AcquireRead(t.Context(), read)
		if err != nil {
			t.Fatal(err)
		}
		defer in.machine.EndRead(slot)

		go func() {
			if in.machine.LockState(t.Context()) == nil {
				in.machine.UnlockState()
			}
		}()
		synctest.Wait()
		in.n.app.SlowReads() // the read is slow from the second poll on

		want := slowHandler{method: read.Method.Name, blocksAll: true}
		for _, other := range []string{"", "Snapshot", "Restore", "/a.B/Put"} {
			if got := in.logSlowHandlers(func() (string, bool) { return other, other != "" }); got != want {
				t.Errorf("with the slow turn %q: got %+v, want %+v", other, got, want)
			}
		}
	})
}

// Only a service without tables implements Snapshot and Restore, and can make them faster.
func TestSlowRestoreOfTablesIsNoSlowHandler(t *testing.T) {
	for _, state := range []executor.Snapshotter{tables.New(tables.NewCatalog()), nil} {
		synctest.Test(t, func(t *testing.T) {
			in := newIncarnation(t.Context(), New(t.Context(), Config{
				Name: "a", Store: memory.NewStore().Client("test"), Journal: new(journal.Memory), State: state,
				MemoryLimit: 16 << 20, Protocol: wire.Protocol, Log: logs.Default(), Clock: clock.System(),
			}))

			wantSlowHandler := state == nil
			for _, method := range []string{"Snapshot", "Restore"} {
				slow := in.logSlowHandlers(func() (string, bool) { return method, true })
				_, warning := in.log.LastWarning()
				isAnnounced := slow.method != ""
				isLogged := strings.Contains(warning, "slow handler")
				if isAnnounced != wantSlowHandler || isLogged != wantSlowHandler {
					t.Errorf("%s of %T: got %+v and the warning %q", method, state, slow, warning)
				}
			}
		})
	}
}
