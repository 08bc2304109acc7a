package simulation

import (
	"hash/crc32"
	"slices"
	"strconv"
	"time"

	"google.golang.org/grpc"

	"github.com/understudy-rpc/understudy/internal/format"
	"github.com/understudy-rpc/understudy/replica"
)

// Keys configures a service that keeps its state in tables, with a key per cell.
type Keys struct {
	Policy         string        // the scheduling policy; a key of policies
	Limit          int           // concurrency limit of the keyed method; 0 for none
	Jitter         time.Duration // longest delay that a replica adds at each point of a step
	KeylessPct     int           // percentage of calls that lock all keys
	PrimaryOnlyPct int           // percentage of keyed calls with a primary-only handler
	EffectPct      int           // percentage of calls with side effects
	TimerPct       int           // percentage of calls that schedule a timer
	TaskPct        int           `json:",omitempty"` // percentage of calls that start a task
	SteersTasks    bool          `json:",omitempty"` // an operator retries and discards pending tasks
	QuotaStep      int           `json:",omitempty"` // bytes by which a small state quota rises; 0 for none

	Templates     bool   `json:",omitempty"` // path templates select the keys of the ledger's methods
	FirstMessage  bool   `json:",omitempty"` // a client stream has its key in its first message
	KeylessStream string `json:",omitempty"` // the streaming method that locks all keys, if any

	Migrations Migrations `json:",omitzero"`
}

// Variant selects how a service with tables executes a request. The zero value locks all keys.
type Variant struct {
	Method   string        `json:",omitempty"` // empty for the keyless methods
	Nested   string        `json:",omitempty"` // the Method of a move's call to the second group
	Effects  int           `json:",omitempty"` // number of consecutive side effects
	Timer    time.Duration `json:",omitempty"` // delay of a timer for the same cell
	Task     bool          `json:",omitempty"` // starts a task for the same cell
	Delay    time.Duration `json:",omitempty"` // longest time for which a replica delays the handler
	Rollback bool          `json:",omitempty"` // the handler fails after its writes
	Failures string        `json:",omitempty"` // how the first runs of an ordinary handler fail; see failRun
}

// Values of Variant.Method.
const (
	keyedDo     = "Do"
	keyedRead   = "Read"
	primaryOnly = "DoOnPrimary"
	oneWay      = "Notify"
)

const maxTimerDelay = 200 * time.Millisecond

var policies = map[string]replica.Policy{
	"reception":  replica.ByReception(),
	"priority":   replica.ByPriority(map[string]int{fullMethod(keyedDo): 1}),
	"deadline":   replica.ByDeadline(),
	"fair share": replica.ByFairShare(),
}

// drawKeys gives half of the groups tables and keys.
func (p *Plan) drawKeys() {
	if p.Second != nil {
		p.Second.drawKeys()
	}
	if d := newRNG(p.Seed, 2800); d.percent(50) {
		p.useKeys(d)
	}
}

func (p *Plan) useKeys(d rng) {
	p.Keys = &Keys{
		Policy: oneOf(d, "reception", "priority", "deadline", "fair share"), Limit: oneOf(d, 0, 0, 2),
		Jitter: oneOf[time.Duration](d, 150, 400, 1000) * time.Microsecond, KeylessPct: oneOf(d, 0, 5, 20),
	}
	p.Keys.drawNotation(newRNG(p.Seed, 2801))
	if p.Scope == Backup {
		return // entries that only the primary has make replies wait for the faulty backup
	}
	p.drawMigrations(newRNG(p.Seed, 3906))
	p.Keys.PrimaryOnlyPct, p.Keys.EffectPct = oneOf(d, 0, 10, 30), oneOf(d, 0, 10, 30)
	if behind, ahead := p.clockOffsets(); behind == 0 && ahead == 0 { // a jump can delay timers
		p.Keys.TimerPct = oneOf(d, 0, 10)
		p.Keys.TaskPct = oneOf(newRNG(p.Seed, 2802), 0, 5, 15)
		p.Keys.SteersTasks = p.Keys.TaskPct > 0 && newRNG(p.Seed, 2803).percent(70)
	}
}

// drawNotation selects where the methods find their keys.
func (k *Keys) drawNotation(d rng) {
	k.Templates = d.percent(40)
	k.FirstMessage = d.percent(50)
	if d.percent(30) {
		k.KeylessStream = oneOf(d, "Chat", "Follow", "Upload", "Watch")
	}
}

// unaryKey returns the key option of the ledger's unary methods. The template selects the root, so
// that all calls lock the key above the cell.
func (k *Keys) unaryKey() string {
	if k.Templates {
		return "oneofs:{root}/**"
	}
	return keysField
}

// streamKey returns the key option of one of the ledger's streaming methods, or "" if it has none.
func (k *Keys) streamKey(s grpc.StreamDesc) string {
	field := streamKeyField
	if k.Templates {
		field = "edition:{root}/{child=cell}"
	}

	switch {
	case s.StreamName == k.KeylessStream:
		return ""
	case !s.ClientStreams:
		return field
	case k.FirstMessage && s.StreamName != "ResumeWrongly": // its key lets all handlers read cellHeader
		return "@first_message," + field
	default:
		return cellHeader + "..."
	}
}

// keyOptions returns the method and scheduling options of a plan with Keys.
func (p Plan) keyOptions() []replica.Option {
	opts := []replica.Option{
		replica.WithKey(fullMethod(keyedDo), p.Keys.unaryKey()),
		replica.WithKey(fullMethod(primaryOnly), p.Keys.unaryKey()),
		replica.WithPrimaryOnly(fullMethod(primaryOnly)), replica.WithScheduling(policies[p.Keys.Policy]),
	}
	if p.Keys.Limit > 0 {
		opts = append(opts, replica.WithConcurrencyLimit(fullMethod(keyedDo), p.Keys.Limit))
	}
	if p.ReadPct > 0 {
		opts = append(opts, replica.WithKey(fullMethod(keyedRead), p.Keys.unaryKey()))
	}
	if p.hasLookups() {
		opts = append(opts, replica.WithKey(orderedLookup, keysField), replica.WithKey(readOnlyLookup, keysField))
	}
	if p.hasWaiters() {
		opts = append(opts, p.waiterOptions()...)
	}
	if p.Subscribers != nil {
		opts = append(opts, subscriptionOptions()...)
	}
	if p.Progress != nil {
		opts = append(opts, progressOptions()...)
	}
	if p.StreamWorkers > 0 {
		for _, s := range streamsDesc.Streams {
			if key := p.Keys.streamKey(s); key != "" {
				opts = append(opts, replica.WithKey("/"+streamService+"/"+s.StreamName, key))
			}
		}
	}
	return opts
}

// vary returns a unary request with a random Variant, if the plan has Keys or recorded writes.
func (p Plan) vary(d rng, r Request) Request {
	k := p.Keys
	if k == nil {
		if p.RecordedPct > 0 && !r.Read && r.Op != "move" && d.percent(p.RecordedPct) {
			r.Method = recordedDo
		}
		return r
	}
	switch {
	case d.percent(k.KeylessPct):
	case r.Read:
		r.Method = keyedRead
	case r.Op != "move" && d.percent(k.PrimaryOnlyPct):
		r.Method = primaryOnly
	case p.Ordinary != nil && d.percent(p.Ordinary.DeterministicPct):
		r.Method = deterministicDo
	default:
		r.Method = keyedDo
	}
	if r.Read {
		return r
	}
	if r.Op == "move" && d.percent(40) {
		r.Nested = oneWay
	} else if r.Op == "move" && p.Second.Keys != nil {
		r.Nested = keyedDo
	}
	if d.percent(k.EffectPct) {
		r.Effects = 1 + d.IntN(2)
	}
	if d.percent(k.TimerPct) {
		r.Timer = d.between(1, oneOf(d, 5*time.Millisecond, maxTimerDelay))
	}
	// A saved plan without tasks must draw the same numbers as when it was saved.
	r.Task = k.TaskPct > 0 && d.percent(k.TaskPct)
	r.Rollback = d.percent(8) && (r.Op != "move" || r.Nested == oneWay) // other nested calls cannot be undone
	return p.exempt(r)
}

// confine restricts a stream's request to the stream's only key, if the plan has Keys.
func (p Plan) confine(r Request, cell int) Request {
	if p.Keys != nil {
		r.Cell = cell
		if p.Workload == "bank" {
			r.Op = "read"
		}
	}
	return r
}

// cells returns the cells that r accesses.
func (r Request) cells() []int {
	switch r.Op {
	case "audit":
		return []int{0, 1, 2, 3}
	case "transfer":
		return []int{r.Cell, int(r.A)}
	default:
		return []int{r.Cell}
	}
}

// keyOf returns the key that covers the rows of a cell.
func keyOf(cell int) string { return strconv.Itoa(cell) + "/cell" }

// lockOf returns the key that r locks for a cell. A third of the requests lock the one above it.
func (r Request) lockOf(cell int) string {
	if crc32.ChecksumIEEE([]byte(r.ID))%3 == 0 {
		return strconv.Itoa(cell)
	}
	return keyOf(cell)
}

// timerPrefix begins the ID of a request that a timer executes.
const timerPrefix = "timer of "

// timer returns the request that r's timer executes.
func (r Request) timer() Request {
	return Request{ID: timerPrefix + r.ID, Op: "read", Cell: r.Cell,
		Variant: Variant{Method: keyedDo, Effects: r.Effects}}
}

// awaitBackground waits until all timers have fired, all tasks have ended and the outbox is empty.
func (r *run) awaitBackground() {
	// A TTL's grace period lasts as long as the outage before it, which is shorter than the run.
	grace := min(r.elapsed(), format.MaxTerm)
	for until := r.elapsed() + grace + recoveryTimeout; r.elapsed() < until; time.Sleep(20 * time.Millisecond) {
		if !slices.ContainsFunc(r.groups, func(g *run) bool {
			s := g.cluster.Replica(g.cluster.Primary()).Status()
			return s.Outbox.Calls+s.Timers.Pending > 0
		}) {
			break
		}
	}
	if r.plan.Keys.TimerPct > 0 || r.plan.Keys.TaskPct > 0 {
		time.Sleep(maxTimerDelay + 10*maxEffectTime)
		r.takenPlaces = r.findTakenPlaces()
	}
}
