package member

import (
	"errors"
	"strings"
	"testing"

	"github.com/understudy-rpc/understudy/orderstate"
	"github.com/understudy-rpc/understudy/replica/internal/rules/membership"
)

// An isolated primary is below the floor when it learns of its successor. That news wakes the calls
// that wait there, and they must move on to the successor instead of failing.
func TestDeposedPrimaryDoesNotBlameTheFloor(t *testing.T) {
	t.Parallel()
	refusals := map[string]func(*Primary) error{
		"write": func(pr *Primary) error {
			pr.m.mu.Lock()
			defer pr.m.mu.Unlock()
			return new(Request).awaitFloor(t.Context(), pr)
		},
		"read": func(pr *Primary) error {
			// The primary would serve the read if the backup had every entry.
			pr.state.Open(orderstate.Nonce{1}, 0, nil, 0)
			return new(Request).checkRead(pr)
		},
		"duty": (*Primary).CheckWritable,
		"read index": func(pr *Primary) error {
			_, err := pr.readIndex(t.Context(), false)
			return err
		},
		"stream": func(pr *Primary) error {
			_, err := (&StreamingCall{m: pr.m, pr: pr}).ReadIndex(t.Context(), false)
			return err
		},
		"session": func(pr *Primary) error { return pr.Backups.checkOpen() },
	}
	ends := map[string]func(*State){
		"incarnation has ended": func(m *State) { m.end(ErrDeposed) },
		"role has ended":        func(m *State) { m.role = new(backup) },
	}
	for call, refuse := range refusals {
		for name, end := range ends {
			t.Run(call+"/"+name, func(t *testing.T) {
				m := newTestPrimary(t)
				m.minInSync = 2
				pr := m.primary()
				bs := addBackupStream(m, "backup", membership.InSync, func(error) {})
				// With an unknown log, floorError would keep the reason of any rejection.
				if _, err := pr.Backups.tracker.Acknowledge(bs.peer, membership.Ack{}, m.floor()); err != nil {
					t.Fatal(err)
				}
				pr.peers().RetainUnanswered(bs.peer, nil, membership.Floor{MinInSync: 9})
				if err := refuse(pr); err == nil || !strings.Contains(err.Error(), "too few replicas") {
					t.Fatalf("the serving primary returned %v, want an error about MinInSync", err)
				}

				end(m)
				if err := refuse(pr); !errors.Is(err, ErrNotPrimary) {
					t.Errorf("got %v, want ErrNotPrimary", err)
				}
			})
		}
	}
}

// A primary whose journal has failed ends its incarnation once another replica can serve.
func TestEndedPrimaryDoesNotBlameItsJournal(t *testing.T) {
	t.Parallel()
	for call, refuse := range map[string]func(*Primary) error{
		"write":   new(Request).checkJournal,
		"duty":    (*Primary).CheckWritable,
		"session": func(pr *Primary) error { return pr.Backups.checkOpen() },
	} {
		t.Run(call, func(t *testing.T) {
			m := newTestPrimary(t)
			m.journalFailed = true
			m.refusesWrites = true
			if err := refuse(m.primary()); err == nil || !strings.Contains(err.Error(), "journal has failed") {
				t.Fatalf("the serving primary returned %v, want an error about its journal", err)
			}

			m.end(ErrDeposed)
			if err := refuse(m.primary()); !errors.Is(err, ErrNotPrimary) {
				t.Errorf("got %v, want ErrNotPrimary", err)
			}
		})
	}
}
