package orderstate

import (
	"slices"
	"testing"
)

// attached returns a primary and its backup S2, with sessions 1 and 2 attached.
func attached(t *testing.T) (p *Primary, b *Backup) {
	t.Helper()
	p, b = newPrimary(t, []Replica{"S2", "S3"}, 'a', 'b'), newBackup(t)
	b.AddMessage(opening(1, 'a'))
	b.AddMessage(opening(2, 'b'))
	feed(t, b, p, 0)
	acknowledgeAll(t, p, "S2", "S3")
	for n := range Session(2) {
		if !b.Attach(n+1) || !p.Attach("S2", n+1).Replies {
			t.Fatal("Attach failed")
		}
		p.Attach("S3", n+1)
	}
	return p, b
}

// detached is like attached, but S2 has an unconfirmed request to detach session 1.
func detached(t *testing.T) (p *Primary, b *Backup, number uint64) {
	t.Helper()
	p, b = attached(t)
	number, ok := b.Detach(1)
	if !ok {
		t.Fatal("Detach failed")
	}
	return p, b, number
}

// acknowledgeAll makes the backups acknowledge the primary's whole log.
func acknowledgeAll(t *testing.T, p *Primary, backups ...Replica) {
	t.Helper()
	for _, r := range backups {
		_, err := p.Acknowledge(r, p.Epoch(), p.Last())
		must(t, err)
	}
}

func TestRepliesWaitForEarlierOpenings(t *testing.T) {
	p, _ := attached(t)
	before := order(t, p, message(1, 1, 0))
	p.Open(Nonce{'c'}, 1, nil, 1)
	after := order(t, p, message(1, 2, 0))
	if !p.CanReply(1, before) || p.CanReply(1, after) {
		t.Error("want CanReply only for the request before the opening")
	}
	acknowledgeAll(t, p, "S2", "S3")
	if !p.CanReply(1, after) {
		t.Error("reply is still blocked although the opening is stable")
	}
	must(t, p.Valid())
}

func TestSessionsBeginDetached(t *testing.T) {
	p := newPrimary(t, []Replica{"S2"}, 'a')
	b := newBackup(t)
	if b.Attach(1) {
		t.Error("Attach succeeded for an unknown session")
	}
	b.AddMessage(opening(1, 'a'))
	feed(t, b, p, 0)
	acknowledgeAll(t, p, "S2")
	if !b.Detached(1) || p.Attached(1) || len(p.DetachedAt(1)) != 1 {
		t.Error("new session is attached, want detached")
	}
	if _, ok := b.Detach(1); ok {
		t.Error("Detach succeeded for a session that is not attached")
	}
	k := order(t, p, message(1, 1, 0))
	if p.CanReply(1, k) {
		t.Error("CanReply = true for a session detached at S2")
	}
	if !b.Attach(1) || b.Detached(1) {
		t.Error("session is still detached after Attach")
	}
	if changes := p.Attach("S2", 1); !changes.Replies || !p.CanReply(1, k) || !p.Attached(1) {
		t.Error("reply is still blocked after Attach")
	}
	if p.Attach("S2", 1).Replies {
		t.Error("repeated Attach reported a change")
	}
	must(t, b.Valid())
	must(t, p.Valid())
}

func TestJoinerCanAttachBeforeItIsRequired(t *testing.T) {
	p, _ := attached(t)
	if p.Attach("S4", 1).Replies {
		t.Error("Attach by a replica outside the required set reported a change")
	}
	k := order(t, p, message(1, 1, 0))
	p.Require("S4")
	if !p.CanReply(1, k) || p.CanReply(2, k) {
		t.Error("want CanReply only for the session that the joiner has attached")
	}
	must(t, p.Valid())
}

func TestDetachNeedsConfirmationAndEntries(t *testing.T) {
	p, b, number := detached(t)
	order(t, p, message(2, 1, 0))
	upTo, ok := p.Detach("S2", 1)
	if !ok || upTo != 3 {
		t.Fatalf("Detach = %d, %v; want 3, true", upTo, ok)
	}
	if b.Detached(1) {
		t.Error("Detached = true before the confirmation")
	}
	b.ConfirmDetach(1, number+1, upTo)
	if b.Detached(1) {
		t.Error("confirmation with the wrong number was accepted")
	}
	b.ConfirmDetach(1, number, upTo)
	if b.Detached(1) {
		t.Error("Detached = true before the backup holds the confirmed entries")
	}
	if _, ok := b.Detach(1); ok {
		t.Error("Detach repeated a confirmed request")
	}
	feed(t, b, p, 0)
	if !b.Detached(1) || b.Detached(2) {
		t.Error("want only session 1 detached after the backup caught up")
	}
	must(t, b.Valid())
	must(t, p.Valid())
}

func TestDetachedSessionReplyWaitsForBackupAck(t *testing.T) {
	p, _, _ := detached(t)
	p.Detach("S2", 1)
	k := order(t, p, message(1, 1, 0))
	if _, _, changes := p.Order(message(1, 2, 0), 1); !changes.Push {
		t.Error("request of a detached session did not trigger a push to the backups")
	}
	if _, _, changes := p.Order(message(2, 1, 0), 1); changes.Push {
		t.Error("request of an attached session triggered a push to the backups")
	}
	if p.CanReply(1, k) || !p.CanReply(2, k) {
		t.Error("want CanReply only for the attached session")
	}
	for _, r := range []Replica{"S3", "S2"} {
		changes, err := p.Acknowledge(r, 1, k)
		must(t, err)
		if may := p.CanReply(1, k); may != (r == "S2") || may && !changes.Replies {
			t.Errorf("after ack from %s: CanReply = %v, changes %v; want true only after S2", r, may, changes)
		}
	}
	if p.CanReply(1, k+1) {
		t.Error("CanReply = true for an entry that S2 has not acknowledged")
	}
	if changes := p.Remove("S2"); !changes.Replies || !p.CanReply(1, k+1) || len(p.DetachedAt(1)) > 0 {
		t.Error("reply still waits for a removed backup")
	}
	must(t, p.Valid())
}

// A confirmation may arrive after the session has reattached.
func TestStaleDetachConfirmationIsIgnored(t *testing.T) {
	p, b, first := detached(t)
	upTo, _ := p.Detach("S2", 1)
	b.Attach(1)
	b.ConfirmDetach(1, first, upTo)
	if b.Detached(1) {
		t.Error("stale confirmation detached a reattached session")
	}
	second, _ := b.Detach(1)
	b.ConfirmDetach(1, first, upTo)
	if b.Detached(1) || first == second {
		t.Error("stale confirmation completed a newer detach request")
	}
	b.ConfirmDetach(1, second, upTo)
	if !b.Detached(1) {
		t.Error("Detached = false after the current confirmation")
	}
}

func TestDetachAll(t *testing.T) {
	p, _, _ := detached(t)
	p.DetachAll("S2")
	if p.Attached(2) || len(p.DetachedAt(2)) != 1 {
		t.Error("session is still attached after DetachAll")
	}
}

func TestNewStreamRepeatsDetachRequest(t *testing.T) {
	p, b, number := detached(t)
	if again := b.Attached(); !slices.Equal(again, []Session{1, 2}) || b.Detached(1) || b.Detached(2) {
		t.Errorf("Attached = %v, want sessions 1 and 2 still attached at the backup", again)
	}
	if again, ok := b.Detach(1); !ok || again != number {
		t.Errorf("detach request %d was repeated as %d, %v; want the same number", number, again, ok)
	}
	upTo, _ := p.Detach("S2", 1)
	b.ConfirmDetach(1, number, upTo)
	if !b.Detached(1) || !slices.Equal(b.Attached(), []Session{2}) {
		t.Error("want only session 1 detached after the confirmation")
	}
	must(t, p.Valid())
}

func TestTakeoverWaitsForDetachedSessionOnlyIfMessageIsMissing(t *testing.T) {
	p, b, number := detached(t)
	upTo, _ := p.Detach("S2", 1)
	b.ConfirmDetach(1, number, upTo)
	order(t, p, message(1, 1, 0)) // S2 never receives it; only session 2 has its order entry
	taken, err := b.BeginTakeover(2, nil, true)
	must(t, err)
	waits := func(want ...Session) {
		t.Helper()
		if _, sessions := taken.Waiting(); len(sessions) != len(want) || len(want) > 0 && sessions[0] != want[0] {
			t.Errorf("takeover waits for sessions %v, want %v", sessions, want)
		}
	}
	waits(2)
	must(t, taken.MergeSession([]Run{p.Multicast(0, 0, 3, nil)}))
	taken.FinishSession(2)
	waits(1)
	if _, _, err := taken.Complete(32); err == nil {
		t.Error("Complete succeeded without waiting for the missing message of session 1")
	}
	taken.AddMessage(message(1, 1, 0)) // fetched from a peer
	waits()
	np, _, err := taken.Complete(32)
	must(t, err)
	if np.First() != 4 || np.CanReply(2, 4) != true {
		t.Errorf("First = %d, want 4 and replies allowed", np.First())
	}
	must(t, np.Valid())
}

// A backup keeps its record of connected sessions after Prepare, because the new primary has sent
// no replies yet. Start clears the record.
func TestNewEpochDetachesAllSessions(t *testing.T) {
	p, b, number := detached(t)
	upTo, _ := p.Detach("S2", 1)
	b.ConfirmDetach(1, number, upTo)
	if _, err := b.Prepare(2); err != nil || !b.Detached(1) || b.Detached(2) {
		t.Errorf("Prepare failed or changed the attachments: %v", err)
	}
	if _, ok := b.Detach(2); ok || b.Attach(1) {
		t.Error("Attach or Detach succeeded before Start")
	}
	mustChange(t)(b.Start(2, 4, nil)) // entry 3 is still missing
	if b.Detached(1) || b.Detached(2) {
		t.Error("Detached = true while an entry before the epoch is missing")
	}
	b.AddMessage(message(2, 1, 0))
	mustChange(t)(b.Receive(Run{Envelope{2, 4, 3, 1},
		[]OrderInfo{{OrderNum: 3, SeqNum: 1, Session: 2, First: 1, Time: 1, Digest: message(2, 1, 0).Digest}}}))
	if b.Last() != 3 || !b.Detached(1) || !b.Detached(2) {
		t.Error("attachments were carried over into the new epoch")
	}
	b.Attach(1)
	if again, ok := b.Detach(1); !ok || again == number {
		t.Errorf("Detach = %d, %v; want a new request number", again, ok)
	}
	must(t, b.Valid())
}

// A backup that has never seen an epoch start must wait for all sessions in a takeover.
func TestNothingIsDetachedBeforeAnEpochHasStarted(t *testing.T) {
	h, err := NewHistory(1, 0, nil, []SessionState{{Session: 1}})
	must(t, err)
	b, err := NewBackup(h, 1, 0)
	must(t, err)
	if b.Detached(1) || b.Attach(1) {
		t.Error("Detached or Attach returned true before Start")
	}
	mustChange(t)(b.Start(1, 1, nil))
	if !b.Detached(1) {
		t.Error("Detached = false after Start")
	}
}

func TestExpiredSessionCannotAttachOrDetach(t *testing.T) {
	p, b, _ := detached(t)
	p.Expire(1, 1)
	feed(t, b, p, 0)
	must(t, p.Valid())
	must(t, b.Valid())
	if _, ok := p.Detach("S2", 1); ok || p.Attach("S2", 1).Replies {
		t.Error("primary attached or detached an expired session")
	}
	if _, ok := b.Detach(1); ok || b.Attach(1) {
		t.Error("backup attached or detached an expired session")
	}
}
