package orderstate

import (
	"errors"
	"fmt"
	"maps"
	"math/rand/v2"
	"slices"
	"strings"
	"testing"
)

// budget limits the number of events of each kind in one run.
type budget struct{ calls, crashes, elections, evictions, joins, timeouts, expiries, controls int }

// enabled returns the currently valid commands in a deterministic order.
func (w *world) enabled(left budget) []string {
	var cs []string
	add := func(format string, args ...any) { cs = append(cs, fmt.Sprintf(format, args...)) }
	for _, link := range sorted(maps.Keys(w.links)) {
		if n := len(w.links[link]); n > 0 {
			add("deliver %s", link)
			add("repeat %s", link)
			add("lose %s", link)
			if n > 1 {
				add("deliver %s last", link)
			}
		}
	}
	for _, name := range sorted(maps.Keys(w.sources)) {
		s := w.sources[name]
		if s.dead || s.sessionErr != nil {
			continue
		}
		if left.calls > 0 {
			add("call %s %s%d", name, strings.ToLower(name), len(s.calls)+1)
		}
		for _, r := range sorted(maps.Keys(w.replicas)) {
			add("reconnect %s %s", name, r)
		}
	}
	alive := 0
	for name := range w.inSync {
		if !w.replicas[name].dead {
			alive++
		}
	}
	for _, name := range sorted(maps.Keys(w.replicas)) {
		r := w.replicas[name]
		if r.dead {
			continue
		}
		add("compact %s", name)
		if left.crashes > 0 && (alive > 1 || !w.inSync[name]) {
			add("crash %s", name)
		}
		if left.elections > 0 && w.eligible(r) {
			add("elect %s", name)
		}
		if r.primary != nil {
			for _, o := range r.replies {
				add("reply %s %s", name, w.names[o.id])
			}
			add("null %s", name)
			add("push %s", name)
			add("serve %s", name)
			if left.expiries > 0 && r.primary.ReadyToServe() {
				add("expire %s C2", name)
			}
			if left.controls > 0 && r.primary.ReadyToServe() {
				add("barrier %s", name)
				for _, s := range sorted(maps.Keys(w.sources)) {
					if len(w.sources[s].calls) > 0 {
						add("abort %s %s1", name, strings.ToLower(s))
					}
				}
			}
			if w.primary == name && left.joins > 0 {
				for _, donor := range sorted(maps.Keys(w.replicas)) {
					if d := w.replicas[donor]; !d.dead && w.inSync[donor] && d.history().epochs.newest() == w.epoch &&
						(d.primary != nil || d.backup.Started()) {
						add("join S%d %s %s", len(w.replicas)+1, name, donor)
					}
				}
			}
		} else {
			add("ack %s", name)
			if r.takeover == nil {
				add("detach %s C1", name)
				add("attach %s C1", name)
				if w.detached {
					add("attach %s C2", name)
				}
				add("stream %s", name)
			}
			if len(r.backup.Missing(1)) > 0 {
				add("fetch %s", name)
			}
		}
		if r.takeover != nil {
			add("resend %s", name)
		}
		if r.takeover != nil && r.primary == nil {
			add("complete %s", name)
			_, sessions := r.takeover.Waiting()
			for _, n := range sessions {
				if left.timeouts > 0 {
					add("timeout %s C%d", name, n)
				}
			}
		}
		if w.primary == name && left.evictions > 0 && (r.primary != nil || r.takeover != nil) {
			for _, out := range sorted(maps.Keys(w.inSync)) {
				if out != name {
					add("evict %s %s", name, out)
				}
			}
		}
		if p := w.replicas[w.primary]; r.joining > 0 && !w.inSync[name] && p.primary != nil && !p.dead {
			add("admit %s %s", name, w.primary)
		}
	}
	return cs
}

// weights favor commands that make progress over faults.
var weights = map[string]int{"deliver": 12, "call": 8, "reply": 12, "complete": 12, "serve": 8, "ack": 4, "elect": 4,
	"admit": 6, "fetch": 6, "timeout": 3, "crash": 2, "evict": 2}

func choose(commands []string, n int) string {
	weight := func(c string) int { return max(1, weights[c[:strings.Index(c, " ")]]) }
	total := 0
	for _, c := range commands {
		total += weight(c)
	}
	n %= total
	for _, c := range commands {
		n -= weight(c)
		if n < 0 {
			return c
		}
	}
	panic("unreachable")
}

func (b *budget) spend(command string) {
	for prefix, left := range map[string]*int{"call": &b.calls, "crash": &b.crashes, "elect": &b.elections,
		"evict": &b.evictions, "join": &b.joins, "timeout": &b.timeouts, "expire": &b.expiries,
		"abort": &b.controls, "barrier": &b.controls} {
		if strings.HasPrefix(command, prefix) {
			*left--
		}
	}
}

// explore runs the commands selected by data, then lets the group quiesce. It returns the script
// and any violation.
func explore(data []byte) (script []string, err error) {
	if len(data) == 0 {
		return nil, nil
	}
	level := []string{"reflected", "direct", "stable"}[data[0]%3]
	maxPending := 0
	if level == "reflected" {
		maxPending = 1 + int(data[0]>>2)%4
	}
	w := newWorld(level, maxPending, []Replica{"S1", "S2", "S3"}, []string{"C1", "C2"}, data[0]&64 != 0)
	script = append(script, "# level="+w.level)
	left := budget{calls: 8, crashes: 2, elections: 3, evictions: 1, joins: 1, timeouts: 1, expiries: 1, controls: 3}
	if data[0]&128 != 0 {
		left.timeouts = 0
		left.expiries = 0
	}
	do := func(command string) bool {
		script = append(script, command)
		var output string
		output, err = w.do(command)
		for line := range strings.Lines(output) {
			script = append(script, "    "+strings.TrimSuffix(line, "\n"))
		}
		return err == nil
	}
	for i := 1; i+1 < len(data); i += 2 {
		command := choose(w.enabled(left), int(data[i])<<8|int(data[i+1]))
		left.spend(command)
		if !do(command) {
			return script, err
		}
	}
	stuck := quiesce(w, do)
	return script, errors.Join(err, stuck)
}

// quiesce runs the group without faults and checks liveness: all calls of live clients complete,
// and all in-sync replicas catch up.
func quiesce(w *world, do func(string) bool) error {
	var pending error
	for range 40 {
		for _, link := range sorted(maps.Keys(w.links)) {
			for range len(w.links[link]) {
				if !do("deliver " + link) {
					return nil
				}
			}
		}
		pending = w.pendingWork()
		if pending == nil {
			return nil
		}
		var commands []string
		add := func(format string, args ...any) { commands = append(commands, fmt.Sprintf(format, args...)) }
		p := w.replicas[w.primary]
		if p.dead || p.takeover != nil && p.primary == nil && p.takeover.Epoch() != w.epoch {
			i := slices.IndexFunc(sorted(maps.Keys(w.inSync)), func(name Replica) bool {
				return w.eligible(w.replicas[name])
			})
			if i < 0 {
				return nil // the group is down
			}
			add("elect %s", sorted(maps.Keys(w.inSync))[i])
		} else {
			for _, name := range sorted(maps.Keys(w.replicas)) {
				if w.replicas[name].dead {
					add("evict %s %s", p.name, name)
				}
			}
			if p.primary == nil {
				_, sessions := p.takeover.Waiting()
				for _, n := range sessions {
					if s := w.sources[fmt.Sprint("C", n)]; s.dead || s.sessionErr != nil {
						add("timeout %s %s", p.name, s.name)
					}
				}
				add("resend %s", p.name)
				add("complete %s", p.name)
			} else {
				if p.takeover != nil {
					add("resend %s", p.name)
				}
				add("serve %s", p.name)
				add("push %s", p.name)
				for _, o := range p.replies {
					add("reply %s %s", p.name, w.names[o.id])
				}
				for _, name := range sorted(maps.Keys(w.replicas)) {
					if r := w.replicas[name]; !r.dead && r.joining > 0 && !w.inSync[name] {
						add("admit %s %s", name, p.name)
					}
				}
			}
		}
		for _, name := range sorted(maps.Keys(w.sources)) {
			if s := w.sources[name]; !s.dead && s.sessionErr == nil {
				for r := range w.replicas {
					if !w.replicas[r].dead {
						add("reconnect %s %s", name, r)
					}
				}
			}
		}
		for _, name := range sorted(maps.Keys(w.replicas)) {
			if r := w.replicas[name]; !r.dead && r.primary == nil {
				add("fetch %s", name)
				add("ack %s", name)
			}
		}
		slices.Sort(commands)
		slices.SortStableFunc(commands, func(a, b string) int { return phase(a) - phase(b) })
		for _, c := range commands {
			if !do(c) {
				return nil
			}
		}
	}
	return fmt.Errorf("no progress: %w", pending)
}

// phase orders the commands of one quiesce round, so that none invalidates a later one.
func phase(command string) int {
	return slices.Index([]string{"ack", "admit", "elect", "evict", "fetch", "complete", "serve", "timeout", "push",
		"reconnect", "reply", "resend"}, strings.Fields(command)[0])
}

// pendingWork describes unfinished work, or returns nil if there is none.
func (w *world) pendingWork() error {
	p := w.replicas[w.primary]
	switch {
	case p.dead:
		return fmt.Errorf("primary %s has crashed", p.name)
	case p.primary == nil:
		peers, sessions := p.takeover.Waiting()
		return fmt.Errorf("takeover of %s still waits for peers %v and sessions %v", p.name, peers, sessions)
	}
	for _, s := range w.sources {
		for _, c := range s.calls {
			if !c.done && !s.dead && s.sessionErr == nil && p.primary.h.Known(s.session) {
				return fmt.Errorf("client %s has no reply to %s", s.name, w.names[c.message.MessageID])
			}
		}
	}
	for name := range w.inSync {
		if r := w.replicas[name]; r.dead || r.history().Last() != p.primary.Last() {
			return fmt.Errorf("in-sync replica %s is dead or has only %d of %d entries",
				name, r.history().Last(), p.primary.Last())
		}
	}
	return nil
}

func FuzzPrimaryBackups(f *testing.F) {
	random := rand.New(rand.NewPCG(1, 2))
	for level := range 6 {
		data := make([]byte, 160)
		for i := range data {
			data[i] = byte(random.Uint32())
		}
		data[0] = byte(level%3) | byte(level/3)<<7
		f.Add(data)
	}
	f.Fuzz(func(t *testing.T, data []byte) {
		script, err := explore(data[:min(len(data), 300)])
		if err != nil {
			t.Fatalf("%s\n%v", strings.Join(script, "\n"), err)
		}
	})
}

// TestReplicasAgreeUnderRandomFaults runs the body of FuzzPrimaryBackups with fixed seeds.
func TestReplicasAgreeUnderRandomFaults(t *testing.T) {
	for seed := range uint64(300) {
		random := rand.New(rand.NewPCG(seed, 0))
		data := make([]byte, 40+random.IntN(260))
		for i := range data {
			data[i] = byte(random.Uint32())
		}
		if script, err := explore(data); err != nil {
			t.Fatalf("seed %d:\n%s\n%v", seed, strings.Join(script, "\n"), err)
		}
	}
}
