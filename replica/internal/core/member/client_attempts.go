package member

import "github.com/understudy-rpc/understudy/orderstate"

// waitingAttempts records the newest attempt of each write that is in State.Admit. Only that
// attempt may be admitted as new or refused as not executed, so that concurrent attempts cannot
// have contradictory outcomes. The zero value is empty, and State.mu guards it.
//
// It is separate from Primary.arriving, whose size the throttle takes as the number of admitted
// requests.
type waitingAttempts struct {
	newest map[orderstate.MessageID]uint64
	last   uint64 // the last number that begin has returned
}

// begin registers an attempt in place of any earlier one, and returns its number.
func (w *waitingAttempts) begin(id orderstate.MessageID) (attempt uint64) {
	if w.newest == nil {
		w.newest = map[orderstate.MessageID]uint64{}
	}
	w.last++
	w.newest[id] = w.last
	return w.last
}

// end unregisters an attempt. The attempts that it has replaced never become the newest again.
func (w *waitingAttempts) end(id orderstate.MessageID, attempt uint64) {
	if w.isNewest(id, attempt) {
		delete(w.newest, id)
	}
}

func (w *waitingAttempts) isNewest(id orderstate.MessageID, attempt uint64) bool {
	return w.newest[id] == attempt
}

// contains reports whether a waiting attempt of the write can still be admitted.
func (w *waitingAttempts) contains(id orderstate.MessageID) bool {
	_, ok := w.newest[id]
	return ok
}
