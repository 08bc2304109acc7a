package orderstate

import (
	"errors"
	"fmt"
	"maps"
	"slices"
	"strconv"
	"strings"
)

// world simulates a group, its clients and a network that can delay, duplicate or lose any packet.
// Scripts and the fuzzer drive it with text commands, so a failing run can be read as a script.
type world struct {
	level string // reflected, direct, stable
	max   int    // pendingSourceOrderMax
	// detached disables the automatic attachment of all sessions at the start of each epoch.
	detached bool
	replicas map[Replica]*replica
	sources  map[string]*source
	links    map[string][]packet // packets in transit, by link, such as "C1>S1"
	names    map[MessageID]string
	runs     []Run // indexed by Announcement.Sealed
	now      int64

	// The group's record in etcd.
	epoch   Epoch
	primary Replica
	inSync  map[Replica]bool

	// lossAllowed is set after a second fault. Accepted replies may then be lost, but not silently.
	lossAllowed bool
	// storeRestored is set after an etcd rollback. Even stable entries may then be lost.
	storeRestored bool
	output        strings.Builder
}

type replica struct {
	name     Replica
	dead     bool
	passive  bool    // does not execute while it is a backup
	backup   *Backup // nil once it is the primary
	takeover *Takeover
	primary  *Primary
	executed []execution // from orderNum 1
	replies  []pendingReply
	joining  OrderNum // the order number of a joiner's snapshot
	sent     int      // numbers the messages of sendToPrimary
	received map[Replica]int
	state    []byte  // as of the last check
	clone    encoded // a copy made at the last check
}

// execution is the part of a turn on which all replicas must agree.
type execution struct {
	what  string
	time  int64
	first Epoch
}

// pendingReply is a reply that the primary has not sent yet.
type pendingReply struct {
	to       *source
	id       MessageID
	orderNum OrderNum
	held     OrderNum
}

type source struct {
	name       string
	session    Session
	state      *Source
	dead       bool
	sessionErr error // the error that ended the session
	at         Epoch // the primaries of all epochs before this one have lost their leases
	calls      []*call
	reflected  map[Replica]uint64
	accepted   []accepted
}

type call struct {
	message Message
	done    bool
	replies []Reply
}

type accepted struct {
	epoch    Epoch
	orderNum OrderNum
	id       MessageID
}

type packet struct {
	label   string
	deliver func() (taken bool)
}

var errWorld = errors.New("invalid script")

func newWorld(level string, maxPending int, replicas []Replica, sources []string, detached bool) *world {
	w := &world{
		detached: detached,
		level:    level, max: maxPending, replicas: map[Replica]*replica{}, sources: map[string]*source{},
		links: map[string][]packet{}, names: map[MessageID]string{},
		epoch: 1, primary: replicas[0], inSync: map[Replica]bool{},
	}
	p, _ := NewPrimary(must1(NewHistory(0, 0, nil, nil)), 1, 0, replicas[1:], maxPending)
	for i, name := range replicas {
		r := &replica{name: name}
		w.replicas[name] = r
		w.inSync[name] = true
		if i == 0 {
			r.primary = p
		} else {
			r.backup = must1(NewBackup(must1(NewHistory(0, 0, nil, nil)), 1, 1))
		}
	}
	// Make the Open entries stable before the script starts.
	for i, name := range sources {
		p.Open(Nonce{byte(i + 1)}, uint64(i), nil, w.tick())
		s := &source{name: name, session: Session(i + 1), state: NewSource(), reflected: map[Replica]uint64{}}
		s.state.NewEpoch(1)
		w.sources[name] = s
	}
	for _, name := range replicas[1:] {
		b := w.replicas[name].backup
		for _, m := range p.h.messages.held {
			b.AddMessage(m)
		}
		_, _ = b.Receive(p.Push(0))
	}
	for _, name := range replicas[1:] {
		_, _ = p.Acknowledge(name, 1, p.Last())
	}
	for _, name := range replicas {
		w.execute(w.replicas[name])
		w.stable(w.replicas[name], 1, p.Stable())
	}
	for _, s := range w.sources {
		if err := s.state.Start(1, 1, p.Stable(), nil); err != nil {
			panic(err)
		}
	}
	for _, name := range replicas[1:] {
		w.attachAll(w.replicas[name])
	}
	p.Null()
	w.output.Reset()
	return w
}

func must1[T any](v T, err error) T {
	if err != nil {
		panic(err)
	}
	return v
}

func (w *world) tick() int64 { w.now++; return w.now }

func (w *world) logf(format string, args ...any) { fmt.Fprintf(&w.output, format+"\n", args...) }

// do runs one command and returns its output. The error is errWorld or an invariant violation.
func (w *world) do(command string) (output string, err error) {
	w.output.Reset()
	defer func() {
		if broken := recover(); broken != nil {
			output = w.output.String()
			err = fmt.Errorf("%v", broken)
		}
	}()
	words := append(strings.Fields(command), "", "", "")
	on, ok := map[string]func(a, b, c string) error{
		"call": w.call, "deliver": w.deliver, "repeat": w.repeat, "lose": w.lose, "reply": w.reply, "null": w.null,
		"push": w.push, "nested": w.nested, "reflect": w.reflect,
		"ack": w.ack, "fetch": w.fetch, "compact": w.compact, "crash": w.crash, "elect": w.elect, "resend": w.resend,
		"complete": w.complete, "serve": w.serve, "evict": w.evict, "oldstore": w.oldStore, "timeout": w.timeOut,
		"reconnect": w.reconnect, "detach": w.detach, "attach": w.attach, "stream": w.stream, "join": w.join,
		"admit": w.admit, "expire": w.expire, "abort": w.abort, "barrier": w.barrier, "effect": w.effect,
		"pull": w.pull, "show": w.show,
	}[words[0]]
	if !ok {
		return "", fmt.Errorf("%w: unknown command %s", errWorld, command)
	}
	if err = on(words[1], words[2], words[3]); err == nil {
		err = w.check()
	}
	return w.output.String(), err
}

func (w *world) send(from, to, label string, deliver func() bool) {
	link := from + ">" + to
	w.links[link] = append(w.links[link], packet{label, deliver})
}

func (w *world) announcements(list []Announcement) string {
	words := make([]string, len(list))
	for i, a := range list {
		words[i] = w.run(w.unseal(a))
	}
	return strings.Join(words, " ")
}

// run formats r as message names with order numbers, such as [m1=2 m2=3].
func (w *world) run(r Run) string {
	words := make([]string, len(r.Entries))
	for i, o := range r.Entries {
		words[i] = fmt.Sprintf("%s=%d", w.name(o), o.OrderNum)
	}
	return "[" + strings.Join(words, " ") + "]"
}

func (w *world) name(o OrderInfo) string {
	switch o.Kind {
	case Open, Expire, Barrier:
		return o.Kind.String()
	case Abort:
		return w.names[o.Message()] + "'s abort"
	}
	return w.names[o.Message()]
}

func (w *world) seal(r Run) Announcement {
	w.runs = append(w.runs, r)
	return Announcement{r.Envelope, []byte(strconv.Itoa(len(w.runs) - 1))}
}

func (w *world) unseal(a Announcement) Run {
	return w.runs[must1(strconv.Atoi(string(a.Sealed)))]
}

func (w *world) list(rs []Run) string {
	words := make([]string, len(rs))
	for i, run := range rs {
		words[i] = w.run(run)
	}
	if len(words) == 0 {
		return "no order"
	}
	return strings.Join(words, " ")
}

func (w *world) deliver(link, which, _ string) error { return w.handle(link, which, true) }
func (w *world) repeat(link, which, _ string) error  { return w.handle(link, which, false) }

// handle delivers a packet of a link, selected by its label or "last". The default is the first.
func (w *world) handle(link, which string, remove bool) error {
	i, err := w.find(link, which)
	if err != nil {
		return err
	}
	p := w.links[link][i]
	_, to, _ := strings.Cut(link, ">")
	taken := true
	if r, s := w.replicas[Replica(to)], w.sources[to]; r != nil && r.dead || s != nil &&
		(s.dead || s.sessionErr != nil) {
		w.logf("%s is gone", to)
	} else {
		taken = p.deliver()
	}
	if remove && taken {
		w.links[link] = slices.Delete(slices.Clone(w.links[link]), i, i+1)
	}
	return nil
}

func (w *world) find(link, which string) (int, error) {
	packets := w.links[link]
	switch {
	case len(packets) == 0:
		return 0, fmt.Errorf("%w: no packet is in transit on link %s", errWorld, link)
	case which == "":
		return 0, nil
	case which == "last":
		return len(packets) - 1, nil
	}
	i := slices.IndexFunc(packets, func(p packet) bool { return strings.Contains(" "+p.label+" ", " "+which+" ") })
	if i < 0 {
		return 0, fmt.Errorf("%w: no packet labelled %s on link %s", errWorld, which, link)
	}
	return i, nil
}

func (w *world) lose(link, which, _ string) error {
	i, err := w.find(link, which)
	if err == nil {
		w.links[link] = slices.Delete(slices.Clone(w.links[link]), i, i+1)
	}
	return err
}

// show prints the pending order entries of a process or, for "network", the packets in transit.
func (w *world) show(name, _, _ string) error {
	if name == "network" {
		for _, link := range sorted(maps.Keys(w.links)) {
			for _, p := range w.links[link] {
				w.logf("%s: %s", link, p.label)
			}
		}
		return nil
	}
	if s := w.sources[name]; s != nil {
		w.logf("%s: pendingRemoteOrder %s; held up to %d; stable %d", name,
			orNone(w.announcements(s.state.PendingRemoteOrder())), s.state.HeldUpTo(), s.state.Stable())
		return nil
	}
	r := w.replicas[Replica(name)]
	switch {
	case r == nil:
		return fmt.Errorf("%w: unknown process %s", errWorld, name)
	case r.primary != nil:
		w.logf("%s: pendingSourceOrder %s; stable %d", name, orNone(w.ordered(r.primary.PendingSourceOrder())),
			r.primary.Stable())
		for _, s := range sorted(maps.Keys(w.sources)) {
			if k := r.primary.reflected[w.sources[s].session]; k > 0 {
				w.logf("    %s has reflected the order up to %d", s, k)
			}
		}
	default:
		pending := r.backup.pendingDestOrder
		var list []Ordered
		for _, k := range sorted(maps.Keys(pending)) {
			list = append(list, pending[k])
		}
		w.logf("%s: pendingDestOrder %s; held up to %d; missing %s", name, orNone(w.ordered(list)), r.backup.Last(),
			orNone(w.ids(r.backup.Missing(100))))
	}
	return nil
}

func orNone(s string) string {
	if s == "" || s == "[]" {
		return "empty"
	}
	return s
}

func (w *world) ordered(list []Ordered) string {
	words := make([]string, len(list))
	for i, o := range list {
		words[i] = fmt.Sprintf("%s=%d", w.name(o.OrderInfo), o.OrderNum)
	}
	return strings.Join(words, " ")
}

func (w *world) ids(ids []MessageID) string {
	words := make([]string, len(ids))
	for i, id := range ids {
		words[i] = w.names[id]
	}
	return strings.Join(words, " ")
}
