package orderstate

import "fmt"

func (w *world) backupAndSource(name, target string) (*replica, *source, error) {
	r := w.replicas[Replica(name)]
	s := w.sources[target]
	if r == nil || r.dead || r.backup == nil || r.takeover != nil || s == nil {
		return nil, nil, fmt.Errorf("%w: %s is not a live backup, or %s is not a client", errWorld, name, target)
	}
	return r, s, nil
}

// detach reports a disconnected client to the primary, which sends its log and then a confirmation.
func (w *world) detach(name, target, _ string) error {
	r, s, err := w.backupAndSource(name, target)
	if err != nil {
		return err
	}
	number, ok := r.backup.Detach(s.session)
	if !ok {
		w.logf("%s has nothing to detach", name)
		return nil
	}
	w.sendToPrimary(r, "detach "+target, func(p *replica) {
		upTo, ok := p.primary.Detach(r.name, s.session)
		if !ok {
			return
		}
		w.logf("%s confirms that %s detached %s, after entry %d", p.name, name, target, upTo)
		w.toBackups(p, "push", p.primary.Push(p.primary.Stable()), messages(p.primary.h))
		w.send(string(p.name), name, "confirmation", func() bool {
			if r.backup == nil {
				return true
			}
			r.backup.ConfirmDetach(s.session, number, upTo)
			if r.backup.Detached(s.session) {
				w.logf("%s is detached at %s", target, name)
			}
			return true
		})
	})
	return nil
}

// attach reports to the primary that a client has connected to a backup and resent its messages.
func (w *world) attach(name, target, _ string) error {
	r, s, err := w.backupAndSource(name, target)
	if err == nil && r.backup.Attach(s.session) {
		w.sendToPrimary(r, "attach "+target, func(p *replica) { p.primary.Attach(r.name, s.session) })
	}
	return err
}

// stream reconnects a backup to the primary and resends its attach and detach requests.
func (w *world) stream(name, _, _ string) error {
	r := w.replicas[Replica(name)]
	if r == nil || r.dead || r.backup == nil || r.takeover != nil {
		return fmt.Errorf("%w: stream: %s is not a live backup", errWorld, name)
	}
	for _, n := range r.backup.Attached() {
		again := w.attach
		if r.backup.attached[n].number != 0 {
			again = w.detach
		}
		if err := again(name, fmt.Sprint("C", n), ""); err != nil {
			return err
		}
	}
	return nil
}

// sendToPrimary sends a message that the primary drops if a later one has already arrived.
func (w *world) sendToPrimary(r *replica, label string, deliver func(p *replica)) {
	p := w.replicas[w.primary]
	r.sent++
	at := r.sent
	epoch := r.backup.Epoch()
	w.send(string(r.name), string(p.name), label, func() bool {
		if p.primary == nil || p.primary.Epoch() != epoch || p.received[r.name] >= at {
			return true
		}
		if p.received == nil {
			p.received = map[Replica]int{}
		}
		p.received[r.name] = at
		deliver(p)
		return true
	})
}

// attachAll attaches all sessions at r and at the primary in one step.
func (w *world) attachAll(r *replica) {
	if w.detached {
		return
	}
	p := w.replicas[w.primary]
	for _, s := range w.sources {
		if r.backup.Attach(s.session) && p.primary != nil && p.primary.Epoch() == r.backup.Epoch() {
			p.primary.Attach(r.name, s.session)
		}
	}
}

func messages(h *History) []Message {
	var list []Message
	for _, m := range h.messages.held {
		list = append(list, m)
	}
	return list
}
