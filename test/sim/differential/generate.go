package differential

import (
	"maps"
	"math/rand/v2"
	"slices"
	"time"

	"google.golang.org/grpc/codes"

	"github.com/understudy-rpc/understudy/internal/wire"
	"github.com/understudy-rpc/understudy/test/harness/sizes"
)

// Generate returns the script of a seed. Each attempt gives another, for use when gRPC does not
// define the outcome of the previous one.
func Generate(seed uint64, attempt int) Script {
	g := &generator{Rand: rand.New(rand.NewPCG(seed, uint64(attempt)))}
	for !g.script.isValid() {
		g.drawCalls()
	}
	g.drawOptions()
	g.drawPlugins()
	g.drawOrdinary()
	g.drawChain()
	return g.script
}

// A generator draws a simple script, and then adds the options that keep it valid.
type generator struct {
	*rand.Rand
	script Script
}

func pick[T any](g *generator, choices ...T) T { return choices[g.IntN(len(choices))] }

func (g *generator) percent(p int) bool { return g.IntN(100) < p }

func (g *generator) size() int { return sizes.Draw(g.Rand) }

// maybe applies change with a probability of p percent, unless that makes the script invalid.
func (g *generator) maybe(p int, change func(*Script)) {
	if !g.percent(p) {
		return
	}
	changed := g.script.clone()
	change(&changed)
	if changed.isValid() {
		g.script = changed
	}
}

func (g *generator) drawCalls() {
	g.script = Script{
		Way:      pick(g, Quiet, Quiet, Busy, Crowded, Flapping, StockPrimary, StockBackup, StockBusy),
		Tables:   g.percent(50),
		Journals: g.percent(10),
		Cold:     g.percent(10),
		Level:    pick(g, "", "", "", "", "", "", "Reflected", "Direct"),
	}
	switch p := g.IntN(1000); {
	case p < 8:
		g.drawQueue()
	case p < 25:
		g.drawBurst()
	case p < 40:
		g.drawPipeline()
	case p >= 850:
		g.drawLiveReads()
	default:
		for range pick(g, 1, 1, 2, maxCalls) {
			c := g.call(pick(g, Unary, Unary, Upload, Download, Bidi, Bidi))
			c.Start = time.Duration(pick(g, 0, 0, 0, 1)) * tick
			if c.usage().bytes < 100*KiB {
				c.Copies = pick(g, 1, 1, 1, 1, 2, 5)
			}
			g.script.Calls = append(g.script.Calls, c)
		}
	}
}

// drawQueue draws a slow write, and large writes that expire or are canceled behind it.
func (g *generator) drawQueue() {
	s := &g.script
	slow := Call{Kind: Unary, Class: Ordered, Copies: 1, Handler: []Step{{Op: Pause, Count: 8}}}
	if s.Tables {
		slow.Key = pick(g, NoKey, SharedKey)
	}
	waiting := Call{Kind: Unary, Class: Ordered, Key: slow.Key, Start: tick, Interval: 30 * time.Millisecond}
	waiting.Request = sizes.Near(g.Rand, pick(g, 64*KiB, 256*KiB, 512*KiB))
	waiting.Copies = 10 + g.IntN(60)
	if g.percent(50) {
		waiting.Timeout = 25 * time.Millisecond
	} else {
		waiting.Cancel = 25 * time.Millisecond
	}
	s.SmallMemory = g.percent(70)
	s.Calls = []Call{slow, waiting}
}

// drawBurst draws many simultaneous calls, which need from 1 MiB to more than the memory limit.
func (g *generator) drawBurst() {
	s := &g.script
	c := g.call(pick(g, Unary, Unary, Unary, Upload, Download, Bidi))
	if c.Kind == Unary {
		size := sizes.Near(g.Rand, pick(g, 1*KiB, 32*KiB, 64*KiB, 128*KiB, 512*KiB))
		*pick(g, &c.Request, &c.Reply, &c.Reply) = size
		if s.Tables && g.percent(60) { // all calls are admitted before the first replies
			c.Key = OwnKey
			c.Handler = []Step{{Op: Pause, Count: 1}}
		}
	}
	u := c.usage()
	total := pick(g, 1*MiB, 4*MiB, 10*MiB, 20*MiB)
	c.Copies = max(2, min(total/(u.bytes+8*KiB*u.messages), 1100))
	s.SmallMemory = g.percent(70)
	s.Calls = []Call{c}
}

// drawPipeline draws a burst of small requests on one stream, whose handler answers each.
func (g *generator) drawPipeline() {
	count := 150 + g.IntN(100)
	c := g.call(Bidi)
	c.Client = []Step{{Op: Send, Size: g.IntN(100), Count: count}, {Op: CloseSend}}
	c.Handler = []Step{{Op: Send, Size: g.IntN(100), Count: count, Answers: true}, {Op: Drain}}
	if g.percent(75) { // a burst that follows the opening could share that commit
		c.Client = slices.Insert(c.Client, 0, Step{Op: Pause, Count: 1})
	}
	g.script.Calls = []Call{c}
}

// drawLiveReads draws a live read and its publisher, and sometimes a third call.
func (g *generator) drawLiveReads() {
	s := &g.script
	s.Tables = true
	s.SmallMemory = g.percent(20)
	first := g.liveRead()
	s.Calls = []Call{first, g.publisher(usageOf(first.Handler).messages)}
	switch p := g.IntN(100); {
	case p < 25:
		s.Calls = append(s.Calls, g.liveRead())
	case p < 40:
		s.Calls = append(s.Calls, g.call(pick(g, Unary, Upload, Download, Bidi)))
	}
	for i, c := range s.Calls {
		if c.Live != NotLive {
			g.maybe(70, func(s *Script) { s.Calls[i].Live = FollowEach })
			g.maybe(90, func(s *Script) { s.Calls[i].Live = FollowLatest })
		}
	}
}

func (g *generator) liveRead() Call {
	c := g.call(pick(g, Download, Download, Download, Download, Bidi))
	c.Class = ReadOnly
	c.Key = pick(g, SharedKey, NoKey)
	c.Live = WaitForEach
	c.Start = time.Duration(pick(g, 0, 0, 0, 1, 2)) * tick
	if c.Kind == Download && (!hasOp(c.Handler, Send) || g.percent(30)) {
		c.Handler = g.insert(c.Handler, pick(g, g.send, g.send, g.sendBatch)())
	}
	if u := c.usage(); u.bytes < 100*KiB && u.messages < 40 {
		c.Copies = pick(g, 1, 1, 1, 1, 1, 2, 2, 5, 5, 50)
	}
	return c
}

// sendBatch returns a step whose messages just fill the window, or the largest batch of Follow.
func (g *generator) sendBatch() Step {
	const batchOverhead = 96 // what Follow adds to the size of each message
	count := pick(g, 1, 2, 5, 16, 17, 160, 160, 1024)
	size := wire.WindowSize/count - pick(g, batchOverhead, wire.WindowCost(0)) - 1 + g.IntN(3)
	return Step{Op: Send, Size: size, Count: count + g.IntN(3)}
}

// publisher returns writes that usually append enough events for a number of messages. They arrive
// together, in quick succession or ticks apart.
func (g *generator) publisher(messages int) Call {
	c := Call{Kind: Unary, Class: pick(g, Ordered, Ordered, Ordered, PrimaryOnly), Key: pick(g, SharedKey, NoKey)}
	c.Start = time.Duration(pick(g, 0, 0, 1, 1, 2)) * tick
	c.Request = g.IntN(40)
	c.Copies = pick(g, 1, 2, 3, 4)
	c.Interval = time.Duration(g.pause().Count) * tick
	if g.percent(35) {
		c.Copies = pick(g, 2, 5, 20)
		c.Interval = pick(g, 0, 100*time.Microsecond, time.Millisecond)
	}
	c.Publish = max(1, (messages+c.Copies-1)/c.Copies+pick(g, 0, 0, 0, 0, 1, -1))
	if g.percent(4) {
		c.Result = g.result()
	}
	return c
}

func (g *generator) call(kind Kind) Call {
	c := Call{Kind: kind, Class: pick(g, Ordered, Ordered, ReadOnly), Copies: 1}
	if g.script.Tables {
		c.Key = pick(g, OwnKey, OwnKey, SharedKey)
		if g.percent(30) {
			c.Key = NoKey
		}
		if kind == Unary && g.percent(25) {
			c.Class = PrimaryOnly
		}
	}
	if !kind.clientStreams() {
		c.Request = g.size()
	}
	if !kind.serverStreams() {
		c.Reply = g.size()
	}
	switch kind {
	case Unary:
		c.Handler = g.metadataSteps()
		if g.percent(20) {
			c.Handler = append(c.Handler, g.pause()) // last, because a write outlives a cancellation
		}
	case Upload:
		c.Client = g.withHeader(g.closed(g.steps(g.send, g.send, g.send, g.pause)))
		c.Handler = g.withMetadata(g.drained(g.steps(g.recv, g.pause)))
	case Download:
		c.Client = g.withHeader(g.steps(g.recv, g.pause))
		c.Handler = g.withMetadata(g.steps(g.send, g.send, g.send, g.pause))
	case Bidi:
		c.Client, c.Handler = g.conversation()
	}
	if g.percent(25) {
		c.Result = g.result()
	}
	if kind == Upload && g.percent(4) {
		c.Result = Result{NoReply: true}
	}
	if kind != Unary && !hasOp(c.Client, Go) && g.percent(8) {
		c.Client = g.insert(c.Client, Step{Op: Cancel})
	}
	return c
}

// conversation returns the two sides of a bidirectional stream.
func (g *generator) conversation() (client, handler []Step) {
	sends := func() []Step { return g.steps(g.send, g.send, g.send, g.pause) }
	receives := func() []Step { return g.steps(g.recv, g.pause) }
	switch g.IntN(5) {
	case 0: // the sides take turns
		for range 1 + g.IntN(4) {
			request := g.send()
			response := g.send()
			client = append(client, request, Step{Op: Recv, Count: response.Count})
			handler = append(handler, Step{Op: Recv, Count: request.Count}, response)
		}
		return g.withHeader(g.closed(client)), g.withMetadata(g.drained(handler))
	case 1: // the client sends everything before it reads, and the handler does both at once
		client = append(g.closed(sends()), receives()...)
	case 2: // both sides do both at once
		client = append([]Step{{Op: Go, Steps: g.closed(sends())}}, g.withHeader(receives())...)
	case 3: // the client does both at once, and the handler anything
		client = append([]Step{{Op: Go, Steps: g.closed(sends())}}, g.withHeader(receives())...)
		return client, g.withMetadata(g.drained(g.steps(g.send, g.send, g.recv, g.pause)))
	default: // both sides do anything, and may deadlock
		client = g.withHeader(g.closed(g.steps(g.send, g.send, g.recv, g.pause)))
		return client, g.withMetadata(g.drained(g.steps(g.send, g.send, g.recv, g.pause)))
	}
	handler = append(g.metadataSteps(), Step{Op: Go, Steps: sends()})
	return client, append(handler, g.drained(receives())...)
}

// steps returns up to five steps, each from one of the given functions.
func (g *generator) steps(kinds ...func() Step) []Step {
	var steps []Step
	for range pick(g, 0, 1, 2, 2, 3, 3, 5) {
		steps = append(steps, pick(g, kinds...)())
	}
	return steps
}

// count returns a number of messages, now and then next to a power of two.
func (g *generator) count() int {
	switch p := g.IntN(1000); {
	case p < 850:
		return pick(g, 1, 1, 1, 2, 3)
	case p < 985:
		return pick(g, 8, 16, 32, 64) - 1 + g.IntN(3)
	case p < 999:
		return pick(g, 128, 256, 512, 1024) - 1 + g.IntN(3)
	}
	return 4096 - 1 + g.IntN(3)
}

func (g *generator) send() Step {
	size := g.size()
	return Step{Op: Send, Size: size, Count: min(g.count(), max(1, 512*KiB/(size+1)))}
}

func (g *generator) recv() Step { return Step{Op: Recv, Count: g.count()} }

// pause returns a pause. A few outlast the timeouts of streams (3 s) and of sessions (30 s).
func (g *generator) pause() Step {
	switch p := g.IntN(100); {
	case p < 88:
		return Step{Op: Pause, Count: pick(g, 1, 1, 2)}
	case p < 99:
		return Step{Op: Pause, Count: pick(g, 4, 9, 14)}
	}
	return Step{Op: Pause, Count: 80}
}

// closed usually appends CloseSend. It may also omit it, or put it too early.
func (g *generator) closed(steps []Step) []Step {
	switch p := g.IntN(100); {
	case p < 88:
		return append(steps, Step{Op: CloseSend})
	case p < 92 && !hasOp(steps, Recv):
		return g.insert(steps, Step{Op: CloseSend})
	}
	return steps
}

// drained usually makes a handler receive all remaining messages.
func (g *generator) drained(steps []Step) []Step {
	if g.percent(80) {
		return append(steps, Step{Op: Drain})
	}
	return steps
}

func (g *generator) insert(steps []Step, step Step) []Step {
	return slices.Insert(steps, g.IntN(len(steps)+1), step)
}

func (g *generator) withHeader(steps []Step) []Step {
	if g.percent(15) {
		return g.insert(steps, Step{Op: Header})
	}
	return steps
}

func (g *generator) metadataSteps() []Step {
	var steps []Step
	for range pick(g, 0, 0, 0, 1, 2, 3) {
		size := pick(g, 0, 10, 10, 100, min(g.size(), 70*KiB))
		step := Step{Op: pick(g, SetHeader, SendHeader, SetTrailer), Size: size}
		if g.percent(10) {
			step.Name = pick(g, "content-type", "grpc-status", "user-agent", "te", "x-Upper")
		}
		steps = append(steps, step)
	}
	return steps
}

func (g *generator) withMetadata(steps []Step) []Step {
	for _, step := range g.metadataSteps() {
		steps = g.insert(steps, step)
	}
	return steps
}

func (g *generator) result() Result {
	r := Result{Length: pick(g, 0, 0, 100, min(g.size(), 70*KiB))}
	if g.percent(10) {
		r.Plain = true
		return r
	}
	r.Code = uint32(pick(g, codes.NotFound, codes.Aborted, codes.Unavailable, codes.ResourceExhausted, codes.Internal,
		codes.Canceled, codes.DeadlineExceeded, codes.Unauthenticated, codes.Unimplemented, codes.DataLoss, 99))
	r.Details = g.percent(40)
	return r
}

func (g *generator) drawOptions() {
	for _, name := range slices.Sorted(maps.Keys(serverInterceptors)) {
		g.maybe(6, func(s *Script) {
			s.ServerInterceptors = slices.Insert(s.ServerInterceptors, g.IntN(len(s.ServerInterceptors)+1), name)
		})
	}
	g.maybe(20, func(s *Script) { s.OuterServer = len(s.ServerInterceptors) > 0 })
	g.maybe(20, func(s *Script) {
		s.ClientInterceptor = pick(g, append(slices.Sorted(maps.Keys(clientInterceptors)), "retry")...)
		s.InnerClient = g.percent(40)
	})
	g.maybe(3, g.addServerLimit)
	for i := range g.script.Calls {
		g.drawCallOptions(i)
	}
	killPercent := 30
	if g.script.Calls[0].Live != NotLive { // many of these scripts are not valid with a kill
		killPercent = 60
	}
	g.maybe(killPercent, func(s *Script) {
		ticks := s.Calls[0].Start/tick + time.Duration(g.IntN(int(s.waited(s.Calls[0])/tick)+1))
		s.Kill = ticks*tick + time.Duration(1+g.IntN(pick(g, 500, 2000, 10_000)))*time.Microsecond
	})
	g.maybe(30, g.drawBandwidth)
	g.drawProgram()
	g.drawCredentials()
	g.maybe(40, func(s *Script) { s.Principals = true })
}

func (g *generator) drawCallOptions(i int) {
	maybe := func(p int, change func(*Call)) { g.maybe(p, func(s *Script) { change(&s.Calls[i]) }) }
	s := g.script
	isCheap := s.Calls[i].Copies*s.Calls[i].usage().bytes < 2*MiB
	if !s.isQueue() {
		maybe(15, func(c *Call) { c.Timeout = g.interruption(*c) })
		maybe(10, func(c *Call) {
			if c.Timeout == 0 {
				c.Cancel = g.interruption(*c)
			}
		})
	}
	maybe(20, func(c *Call) { c.Metadata = pick(g, 1, 10, 10, 1*KiB, 8*KiB) })
	maybe(12, func(c *Call) { c.Compress = isCheap })
	maybe(50, func(c *Call) { c.Repetitive = c.Compress || s.has("compress") })
	maybe(20, func(c *Call) { c.BadToken = s.has("auth") || s.has("ratelimit") || s.has("maintenance") })
	maybe(30, func(c *Call) {
		c.Invalid = s.has("validator") || s.has("protovalidate") || s.ClientInterceptor == "validator"
	})
	maybe(10, func(c *Call) { c.Result.Panic = true })
	maybe(8, func(c *Call) { c.MaxSend = g.limitNear(max(c.Request, usageOf(c.Client).largest)) })
	maybe(8, func(c *Call) { c.MaxRecv = g.limitNear(max(c.Reply, usageOf(c.Handler).largest)) })
}

// interruption returns a time between two ticks, usually before the call has ended.
func (g *generator) interruption(c Call) time.Duration {
	return time.Duration(g.IntN(int(g.script.waited(c)/tick)+1))*tick + tick/2
}

func (g *generator) limitNear(size int) int { return max(1, size+pick(g, -1, -1, 0, 0, 1, -size/2)) }

// addServerLimit sets the lowest limit that a replica allows, and gives one message about that
// size. See minimumLimits.
func (g *generator) addServerLimit(s *Script) {
	c := &s.Calls[0]
	if c.Copies > 1 {
		return
	}
	size := MiB + pick(g, -1, 0, 1, -5)
	if g.percent(50) {
		s.MaxRecv = MiB
		resize(c.Kind.clientStreams(), &c.Request, c.Client, size)
	} else {
		s.MaxSend = MiB
		resize(c.Kind.serverStreams(), &c.Reply, c.Handler, size)
	}
}

// resize sets the size of a side's only message, or of the first in its steps.
func resize(streams bool, only *int, steps []Step, size int) {
	if !streams {
		*only = size
		return
	}
	if i := slices.IndexFunc(steps, func(step Step) bool { return step.Op == Send && step.Count < 4 }); i >= 0 {
		steps[i].Size = size
	}
}
