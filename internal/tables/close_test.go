package tables

import (
	"errors"
	"slices"
	"testing"

	"github.com/understudy-rpc/understudy/internal/wire"
)

type lateHandlers []string

func (l *lateHandlers) ReportLateUse(handler string) { *l = append(*l, handler) }

func TestClosedTransactionKeepsItsWritesAndReportsOneLateUse(t *testing.T) {
	for name, use := range map[string]func(*Tx) (found bool){
		"Get":         func(tx *Tx) bool { return tx.Get("t", "a", newText()) },
		"Put":         func(tx *Tx) bool { tx.Put("t", "late", text("late")); return false },
		"invalid key": func(tx *Tx) bool { return tx.Get("t", "", newText()) },
		"CheckOpen":   func(tx *Tx) bool { return tx.CheckOpen() == nil },
		"Scan": func(tx *Tx) bool {
			for range tx.Rows(Query{Table: "t"}) {
				return true
			}
			return false
		},
	} {
		t.Run(name, func(t *testing.T) {
			s := newStore(t, "a")
			tx := s.Begin(wire.Protocol, nil)
			tx.Put("t", "b", text("b"))
			var reported lateHandlers
			tx.Close(&reported, "handler")

			for range 2 {
				if use(tx) {
					t.Error("the transaction is still open")
				}
			}
			if !slices.Equal(reported, lateHandlers{"handler"}) {
				t.Errorf("got the reports %q, want one", reported)
			}

			must(t, tx.Err())
			must(t, s.Apply(tx.TakeWrites()))
			checkRows(t, s.BeginRead(nil), map[string]string{"a": "a", "b": "b"})
		})
	}
}

func TestFailedTransactionReportsNoLateUse(t *testing.T) {
	tx := newStore(t).Begin(wire.Protocol, nil)
	tx.Fail(errors.New("injected"))
	var reported lateHandlers
	tx.Close(&reported, "handler")

	tx.Put("t", "late", text("late"))
	if len(reported) > 0 {
		t.Errorf("got the reports %q", reported)
	}
}
