package differential

import (
	"cmp"
	"slices"
	"time"

	"google.golang.org/grpc/codes"

	"github.com/understudy-rpc/understudy/test/harness/sizes"
)

// A Difference is a way in which a group does not behave like a single gRPC server. The suite
// allows only those in [Inherent] and [Limits], and either excuses a difference when it compares
// two runs, or avoids it in its scripts. make generate copies both lists to
// docs/reference/grpc-differences.md, so links are relative to that page.
type Difference struct {
	What, Why string
}

// Inherent lists the differences that follow from this form of replication.
var Inherent = []Difference{
	deterministicHandler, replicatedContext, containedPanic, unseenPanic, writesComplete, discardedRun, writesTakeTurns,
	changedWrite, loggedError, repeatedHandler, ownRejection, failedAfterWrite, failedAfterStep, readAhead, attempts,
	restart, entryReplica, waitForReady, overload, unstoredReply, sharedHeader, reservedField,
}

var (
	deterministicHandler = Difference{
		"A writing handler that is neither ordinary nor primary-only must be " +
			"[deterministic](../concepts/determinism.md), and starts goroutines with `understudy.Go`.",
		"Every replica runs it.",
	}
	replicatedContext = Difference{
		"Unless a writing handler is ordinary, its context has only the listed metadata, and no deadline, peer or " +
			"values of interceptors.",
		"Other replicas run the handler without the RPC.",
	}
	containedPanic = Difference{
		"A handler's panic that no interceptor recovers fails the call, not the process.",
		"The call would crash one replica after another.",
	}
	reservedField = Difference{
		"A reply lacks the unknown fields whose numbers its type [reserves](../guides/migrations.md#remove-a-field).",
		"Stored rows keep a removed field, which may be a secret.",
	}
	unseenPanic = Difference{
		"A recovery interceptor sees no panic of a deterministic or primary-only write, of an ordered stream, or " +
			"of a one-way method. The call fails with `Internal`.",
		"The failure is a result in the log, which must be the same on all replicas.",
	}
	writesComplete = Difference{
		"A deterministic unary write that has started runs to its end, even if the client cancels it. A " +
			"primary-only one ends at its deadline.",
		"All replicas must reach the same state.",
	}
	discardedRun = Difference{
		"If an ordinary handler's context ends first, its writes are discarded, even if it continues.",
		"It may have done only a part of its work, and other calls wait for its keys.",
	}
	writesTakeTurns = Difference{
		"A slow unary write delays the calls that need its keys.",
		"The log has one order.",
	}
	changedWrite = Difference{
		"A server interceptor must not change the request or the replicated metadata of a library client's " +
			"write, and neither must a client interceptor after Understudy's.",
		"Backups execute the bytes that the client sent them.",
	}
	loggedError = Difference{
		"Server interceptors receive only the status of a deterministic or primary-only write, or of an ordered " +
			"stream, and not its Go error.",
		"A retry at another replica must get the same result.",
	}
	repeatedHandler = Difference{
		"A server interceptor can run only a read or a failed ordinary handler again. A replicated one must " +
			"neither repeat a unary write to tables nor hide its error.",
		"A call commits one run.",
	}
	ownRejection = Difference{
		"No interceptor can [replace](../guides/interceptors.md#translate-and-mask-errors) a rejection by the " +
			"library, or the stored error of an ordinary handler.",
		"Clients retry by those results.",
	}
	failedAfterWrite = Difference{
		"If a server interceptor fails a successful write with `Unavailable` or `ResourceExhausted`, or refuses " +
			"one that has an idempotency key, the caller receives `Unknown`.",
		"Those codes promise that a call was not executed.",
	}
	failedAfterStep = Difference{
		"A handler's `Unavailable`, `ResourceExhausted` or `Aborted` " +
			"[becomes `Unknown`](../guides/go-clients.md#when-a-code-becomes-unknown) if a retry could " +
			"repeat its side effect or nested write.",
		"A rollback does not undo those steps.",
	}
	readAhead = Difference{
		"Server interceptors check a message of an ordered stream when it arrives, not when the handler " +
			"receives it. A replicated interceptor cannot replace their error.",
		"No replica may log a message that the primary would reject.",
	}
	attempts = Difference{
		"After a failover, server interceptors see a call again. Client interceptors after Understudy's see " +
			"attempts, which never run a write twice.",
		"Each attempt is an RPC.",
	}
	restart = Difference{
		"After a failover, a read-only, ordinary or primary-only handler and an unfinished side effect start " +
			"again. A read-only stream that cannot resume fails with `Unavailable`.",
		"They ran only on the lost primary.",
	}
	entryReplica = Difference{
		"A stock client's open calls fail when its entry replica dies.",
		"Its connection breaks, as it does with any server.",
	}
	waitForReady = Difference{
		"A library client's call waits for an unreachable group, as with `grpc.WaitForReady`.",
		"The client cannot tell an outage from a failover.",
	}
	overload = Difference{
		"Near the memory limit, or if it would finish too late, a call waits or fails with " +
			"`ResourceExhausted`.",
		"A load that exhausts one replica would exhaust them all.",
	}
	unstoredReply = Difference{
		"If the primary dies while unread replies exceed their share of memory, some executed calls fail with" +
			" `Internal`.",
		"A backup must execute every entry, and cannot keep replies without bound.",
	}
	sharedHeader = Difference{
		"A unary handler gets no error if it sets a header that an interceptor has sent, and it cannot select" +
			" a compressor.",
		"Its header is part of the replicated reply, which can outlive the RPC.",
	}
)

// isValid reports whether s is a program that a group accepts, that gRPC gives a meaning, and that
// avoids the listed differences which compare does not excuse.
func (s Script) isValid() bool {
	if len(s.Calls) == 0 || len(s.Calls) > maxCalls || s.dependsOnBandwidth() || s.starvesConnections() {
		return false
	}
	if s.Kill > 0 && s.has("single-use token") { // see attempts
		return false
	}
	if s.Kill > 0 && s.Cold && s.Way == StockPrimary { // simnet may leave a new connection half-open
		return false
	}
	for i, c := range s.Calls {
		if !s.isDeclarable(c) || s.hasRace(c) || s.dependsOnReadAhead(c) || s.dependsOnRestart(c) {
			return false
		}
		if s.dependsOnTurns(i) || s.dependsOnCompressedWindow(c) || s.dependsOnSelectedCompressor(c) {
			return false
		}
		mayBeDetached := s.Cold && !s.Way.isStock() && s.Bandwidth != Bandwidth{}
		countsAttempts := s.isOutermost("single-use token")
		if mayBeDetached && countsAttempts && c.Kind == Unary && c.Class == ReadOnly { // see repeatedRead
			return false
		}
		if c.Live != NotLive && !s.definesLiveRead(c) {
			return false
		}
		if s.ClientInterceptor == "retry" && s.InnerClient && c.Result.Code == uint32(retriedCode) { // see attempts
			return false
		}
		if s.ClientInterceptor == "retry" && s.InnerClient && c.Kind.clientStreams() { // it refuses the attempt
			return false
		}
		mayBeTooLarge := c.MaxSend > 0 || c.Invalid && s.mayExceedMaxRecv(max(c.Request, usageOf(c.Client).largest))
		if s.ClientInterceptor == "validator" && s.InnerClient && mayBeTooLarge { // the limit precedes the attempts
			return false
		}
		if !s.definesProgram(c) || !s.definesToken(c) || !s.definesChain(c) {
			return false
		}
		if c.Result.Panic && !s.has("recovery") {
			return false
		}
	}
	return true
}

func (s Script) has(interceptor string) bool {
	return slices.Contains(s.ServerInterceptors, interceptor)
}

// isOutermost reports whether a server interceptor precedes the library's.
func (s Script) isOutermost(interceptor string) bool {
	return s.OuterServer && slices.Index(s.ServerInterceptors, interceptor) == 0
}

// isDeclarable reports whether a replica accepts the options of c's method.
func (s Script) isDeclarable(c Call) bool {
	switch {
	case c.Copies < 1:
		return false
	case c.Live != NotLive:
		return s.Tables && c.Class == ReadOnly && c.Kind.serverStreams() && c.Key != OwnKey
	case c.Publish > 0:
		return s.Tables && c.Class != ReadOnly && c.Kind == Unary && c.Key != OwnKey
	case c.Class == PrimaryOnly || c.Class == Ordinary:
		return s.Tables && c.Kind == Unary
	case c.Key != NoKey:
		return s.Tables
	}
	return true
}

// definesLiveRead reports whether the script determines the messages of the live read c.
func (s Script) definesLiveRead(c Call) bool {
	switch {
	case s.isOverload(): // the publisher may be rejected; see overload
		return false
	case s.Way == StockPrimary && s.Kill > 0 && s.Kill < c.Start: // it may have failed; see entryReplica
		return false
	case c.Live == WaitForEach:
		return true
	case countUnnumbered(c.Handler) > 1: // Follow's function could not tell its position
		return false
	case c.Live == FollowEach:
		return true
	}
	// Which values FollowLatest skips must depend neither on microseconds nor on the window.
	p := s.publisher()
	isRacing := p.Copies > 1 && (p.Interval < tick || p.Start < c.Start && c.Start <= p.lastStart())
	mayBlock := hasOp(c.Client, Pause) && usageOf(c.Handler).bytes > 32*KiB
	return c.Kind == Download && !hasOp(c.Handler, Pause) && !isRacing && !mayBlock
}

func countUnnumbered(steps []Step) int {
	count := 0
	for _, size := range sizesOf(steps) {
		if isUnnumbered(size) {
			count++
		}
	}
	return count
}

// invitesRetry reports whether the code of r tells a caller that nothing was executed. See
// failedAfterStep.
func (r Result) invitesRetry() bool {
	code := codes.Code(r.Code)
	isListed := code == codes.Unavailable || code == codes.ResourceExhausted || code == codes.Aborted
	return isListed && !r.Panic && !r.Plain
}

func hasOp(steps []Step, op Op) bool {
	return slices.ContainsFunc(steps, func(step Step) bool { return step.Op == op || hasOp(step.Steps, op) })
}

// hasRace reports whether gRPC may fail c at a moment when messages are on their way in the other
// direction. Which of them arrive is then a matter of microseconds.
func (s Script) hasRace(c Call) bool {
	concurrent := hasOp(c.Client, Go) || hasOp(c.Handler, Go)
	sent := usageOf(c.Client).largest
	return concurrent && (c.MaxSend > 0 || c.Invalid || s.mayExceedMaxRecv(sent) || sendsAfterClose(c.Client))
}

func sendsAfterClose(steps []Step) bool {
	for i, step := range steps {
		if step.Op == CloseSend && hasOp(steps[i:], Send) || sendsAfterClose(step.Steps) {
			return true
		}
	}
	return false
}

// mayExceedMaxRecv allows for the growth of a message in compression.
func (s Script) mayExceedMaxRecv(size int) bool {
	limit := sizes.DefaultLimit
	if s.MaxRecv > 0 {
		limit = s.MaxRecv
	}
	return size+size/1000 > limit
}

// dependsOnReadAhead reports whether the server may reject a message of c while the handler is
// doing something other than receiving it. See readAhead and missedAnswers.
func (s Script) dependsOnReadAhead(c Call) bool {
	if !c.Kind.clientStreams() || !c.Invalid && !s.mayExceedMaxRecv(usageOf(c.Client).largest) {
		return false
	}
	knowsLimit := !s.Way.isStock() && !s.Cold && s.Kill == 0
	if !c.Invalid && knowsLimit && !c.Compress {
		return false // the client rejects the message, because it also knows the size on the wire
	}
	return len(c.Handler) == 0 || c.Handler[0].Op != Drain
}

// dependsOnCompressedWindow reports whether compression could keep a sender of c from blocking. See
// uncompressedWindow.
func (s Script) dependsOnCompressedWindow(c Call) bool {
	if !c.Repetitive || !c.Compress && !s.has("compress") {
		return false
	}
	fillsWindow := func(steps []Step) bool {
		u := usageOf(steps)
		return u.messages > 1 && u.bytes >= 128*KiB
	}
	return fillsWindow(c.Client) || fillsWindow(c.Handler)
}

// dependsOnSelectedCompressor reports whether an interceptor may fail to select a compressor for c,
// and the compressed size of a response would matter to a limit or a slow link. See noCompressor.
func (s Script) dependsOnSelectedCompressor(c Call) bool {
	mayBeMultiplexed := c.Kind == Unary && !s.Way.isStock() && s.Way != Quiet
	isInterceptedAtPrimary := c.Class.hasContextOfRPC() && s.Way.isStock()
	mayFail := mayBeMultiplexed || isInterceptedAtPrimary
	if !s.has("compress") || !mayFail || c.Compress { // gRPC responds with the client's compressor
		return false
	}
	if c.Repetitive && s.Bandwidth != (Bandwidth{}) {
		return true
	}

	const maxFraming = 64 // what gzip adds to a small message, in bytes
	size := max(c.Reply, usageOf(c.Handler).largest)
	size += size/1000 + maxFraming
	exceedsMaxSend := s.MaxSend > 0 && size > s.MaxSend
	return exceedsMaxSend || size > cmp.Or(c.MaxRecv, sizes.DefaultLimit)
}

// dependsOnRestart reports whether a second run of c's handler could change the outcome. See
// restart.
func (s Script) dependsOnRestart(c Call) bool {
	if s.Kill == 0 || c.Kind != Unary && c.Class == Ordered {
		return false
	}
	if hasOp(c.Handler, Pause) && (c.Timeout > 0 || c.Cancel > 0) {
		return true
	}
	if c.Live == FollowLatest && s.has("rewrite") { // the client's last message differs from the value
		return true
	}
	return c.Kind == Download && countUnnumbered(c.Handler) > 1 // the handler could not tell where to resume
}

// maxUnaryPause keeps a unary call below the default timeout, even if it is retried. See
// defaultTimeout.
const maxUnaryPause = 8 * time.Second

// dependsOnTurns reports whether call i is a slow unary call that delays others in a way that the
// plain server does not imitate. See writesTakeTurns.
func (s Script) dependsOnTurns(i int) bool {
	c := s.Calls[i]
	paused := usageOf(c.Handler).paused
	switch {
	case c.Kind != Unary || paused == 0:
		return false
	case paused > maxUnaryPause:
		return true
	case s.isQueue():
		return false
	case len(s.Calls) == 1 && c.Copies == 1:
		return false
	}
	return slices.ContainsFunc(s.Calls, func(other Call) bool { return other.Key != OwnKey })
}

// isQueue reports whether s has one slow write, and later writes that wait for its key.
func (s Script) isQueue() bool {
	if len(s.Calls) != 2 || s.Kill > 0 {
		return false
	}
	slow := s.Calls[0]
	waiting := s.Calls[1]
	areWrites := slow.Kind == Unary && waiting.Kind == Unary && slow.Class != ReadOnly && waiting.Class != ReadOnly
	shareKey := slow.Key == waiting.Key && slow.Key != OwnKey
	return areWrites && shareKey && slow.Copies == 1 && hasOp(slow.Handler, Pause) &&
		!hasOp(waiting.Handler, Pause) && slow.Start < waiting.Start
}

// isOverload reports whether the calls of s together need a large part of a replica's memory.
func (s Script) isOverload() bool {
	const overhead = 16 * KiB // of a call or a stream
	total := 0
	for _, c := range s.Calls {
		u := c.usage()
		total += c.Copies * (overhead + min(u.bytes, 2*u.largest+256*KiB))
	}
	return total > s.memoryLimit()/8
}

// mayExpireWaiting reports whether the client may end c while it still waits for memory. See
// overload.
func (s Script) mayExpireWaiting(c Call) bool {
	return s.isOverload() && (c.Timeout > 0 || c.Cancel > 0)
}
