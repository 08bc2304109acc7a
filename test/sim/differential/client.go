package differential

import (
	"context"
	"errors"
	"fmt"
	"io"
	"strings"
	"sync"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/encoding/gzip"
	"google.golang.org/grpc/metadata"
)

// The metadata keys of a request. A group replicates the first two.
const (
	keyHeader   = "x-key"
	userHeader  = "x-user"
	tokenHeader = "x-token" // differs for each call

	passwordHeader = "x-password" // for authenticate; a script's credentials use credentialHeader
)

// An event is one observation of a client.
type event struct {
	text string
	at   time.Duration // since the start of the script
	note string        // explains a difference, but is not compared
}

// An outcome is what the client of one call has observed.
type outcome struct {
	events []event
	err    error // with which the call ended; nil for success

	// finishErr is the status with which a stream had already finished when the caller ended it, if
	// any. A caller whose context has ended does not read that status; see caller.isOver.
	finishErr error
}

// client runs the client's half of a script.
type client struct {
	script Script
	conn   grpc.ClientConnInterface
	began  time.Time
}

// warmUp connects, unless the script is cold. It then calls each unary method of the script,
// because the library multiplexes a method's calls only after the first.
func (cl *client) warmUp(ctx context.Context) error {
	if cl.script.Cold {
		return nil
	}
	if err := echo(ctx, cl.conn, 0); err != nil {
		return fmt.Errorf("the first call failed: %w", err)
	}
	for i, c := range cl.script.Calls {
		if c.Kind != Unary {
			continue
		}
		c.BadToken = false
		for round := range 2 {
			copy := c.Copies + round
			request := &message{WarmUp: true, Key: c.key(i, copy)}
			_ = cl.conn.Invoke(outgoingContext(ctx, c, i, copy), fullMethod(c, i), request, new(message))
			time.Sleep(10 * time.Millisecond)
		}
	}
	return nil
}

// run makes all calls, and returns the outcome of each copy of each call.
func (cl *client) run(ctx context.Context) [][]outcome {
	cl.began = time.Now()
	ctx, cancel := context.WithCancel(ctx)
	defer cancel()
	defer time.AfterFunc(cl.script.timeLimit(), cancel).Stop()

	outcomes := make([][]outcome, len(cl.script.Calls))
	var calls sync.WaitGroup
	for i, c := range cl.script.Calls {
		outcomes[i] = make([]outcome, c.Copies)
		for copy := range c.Copies {
			calls.Go(func() {
				time.Sleep(c.Start + time.Duration(copy)*c.Interval)
				outcomes[i][copy] = cl.call(ctx, i, copy)
			})
		}
	}
	calls.Wait()
	return outcomes
}

// timeLimit is when the client cancels the calls that are still open. By then each has ended or
// hangs. A script may hang on plain gRPC too, for example because it lacks a CloseSend.
func (s Script) timeLimit() time.Duration {
	var latest time.Duration
	for _, c := range s.Calls {
		end := c.Start + time.Duration(c.Copies)*c.Interval + 3*s.waited(c) // a retry repeats pauses
		latest = max(latest, end)
	}
	if s.Kill > 0 || s.isOverload() {
		latest += 10 * time.Second
	}
	latest += s.transferTime() + s.restartTime()
	return latest.Truncate(tick) + 4*tick + tick/2
}

func outgoingContext(ctx context.Context, c Call, i, copy int) context.Context {
	md := metadata.Pairs(passwordHeader, "good", tokenHeader, fmt.Sprint(i, ".", copy))
	if c.BadToken {
		md.Set(passwordHeader, "bad")
	}
	if c.Metadata > 0 {
		md.Append(userHeader, strings.Repeat("u", c.Metadata), "second")
	}
	if c.Key != NoKey && c.Kind.clientStreams() {
		md.Set(keyHeader, c.key(i, copy))
	}
	return metadata.NewOutgoingContext(ctx, md)
}

func (k *caller) options() []grpc.CallOption {
	c := k.call
	opts := []grpc.CallOption{grpc.Header(&k.header), grpc.Trailer(&k.trailer)}
	if c.Compress {
		opts = append(opts, grpc.UseCompressor(gzip.Name))
	}
	if c.Token.Option {
		opts = append(opts, grpc.PerRPCCredentials(tokenSource{source: CallOption, needsTLS: c.Token.NeedsTLS}))
	}
	if c.MaxRecv > 0 {
		opts = append(opts, grpc.MaxCallRecvMsgSize(c.MaxRecv))
	}
	if c.MaxSend > 0 {
		opts = append(opts, grpc.MaxCallSendMsgSize(c.MaxSend))
	}
	return opts
}

// call makes one copy of call i.
func (cl *client) call(ctx context.Context, i, copy int) outcome {
	c := cl.script.Calls[i]
	ctx, cancel := context.WithCancel(cl.script.withToken(outgoingContext(ctx, c, i, copy), i, copy))
	defer cancel()
	if c.Timeout > 0 {
		ctx, cancel = context.WithTimeout(ctx, c.Timeout)
		defer cancel()
	}
	if c.Cancel > 0 {
		defer time.AfterFunc(c.Cancel, cancel).Stop()
	}
	k := &caller{client: cl, call: c, method: fullMethod(c, i), ctx: ctx, cancel: cancel}
	request := pad(&message{Key: c.key(i, copy), Sequence: 1, Invalid: c.Invalid}, c.Request, c.Repetitive)
	if c.Kind == Unary {
		k.invoke(request)
	} else {
		k.runStream(request)
	}
	return k.outcome
}

// A caller makes one call.
type caller struct {
	*client
	call   Call
	method string
	ctx    context.Context
	cancel context.CancelFunc
	stream grpc.ClientStream

	header, trailer metadata.MD // set by call options

	sent    uint32 // guarded by the script: one goroutine sends
	senders sync.WaitGroup

	mu      sync.Mutex // guards the fields below
	outcome outcome
	ended   bool
}

// record adds an event, unless the call has ended.
func (k *caller) record(text string) {
	k.mu.Lock()
	defer k.mu.Unlock()
	if !k.ended {
		k.outcome.events = append(k.outcome.events, event{text: text, at: time.Since(k.began)})
	}
}

// end records the first error or the success of the call, and then the further texts.
func (k *caller) end(err error, texts ...string) {
	k.mu.Lock()
	defer k.mu.Unlock()
	if k.ended {
		return
	}
	k.ended = true
	k.outcome.err = err
	at := time.Since(k.began)
	k.outcome.events = append(k.outcome.events, event{"status " + describeError(err), at, fmt.Sprint(err)})
	for _, text := range texts {
		k.outcome.events = append(k.outcome.events, event{text: text, at: at})
	}
}

// isOver reports whether the call has ended. It ends a call whose context has, because gRPC then
// chooses at random between a buffered message and the context's error.
func (k *caller) isOver() bool {
	if err := k.ctx.Err(); err != nil {
		k.end(contextError(err))
	}
	k.mu.Lock()
	defer k.mu.Unlock()
	return k.ended
}

func (k *caller) invoke(request *message) {
	reply := new(message)
	err := k.conn.Invoke(k.ctx, k.method, request, reply, k.options()...)
	if err == nil {
		k.record(describe(reply))
	}
	k.endWithMetadata(err)
}

// endWithMetadata ends the call. It records the metadata only beside a status from the server's
// code. If gRPC fails a call on either side, the metadata depends on what has arrived by then.
func (k *caller) endWithMetadata(err error) {
	if !isFromScript(err) {
		k.end(err)
		return
	}
	texts := []string{"header " + describeMetadata(k.header), "trailer " + describeMetadata(k.trailer)}
	if k.stream != nil {
		header, _ := k.stream.Header()
		texts = append(texts,
			"stream's header "+describeMetadata(header),
			"stream's trailer "+describeMetadata(k.stream.Trailer()),
			fmt.Sprint("stream's context has ended: ", k.stream.Context().Err() != nil))
	}
	k.end(err, texts...)
}

// runStream makes a streaming call in the way of generated code.
func (k *caller) runStream(request *message) {
	kind := k.call.Kind
	desc := &grpc.StreamDesc{ClientStreams: kind.clientStreams(), ServerStreams: kind.serverStreams()}
	options := append(k.options(), grpc.OnFinish(k.recordFinish))
	stream, err := k.conn.NewStream(k.ctx, desc, k.method, options...)
	if err != nil {
		k.end(err)
		return
	}
	k.stream = stream
	if !kind.clientStreams() {
		k.send(request)
		_ = stream.CloseSend()
	}
	k.runSteps(k.call.Client)
	k.runSteps([]Step{{Op: Drain}})
	k.senders.Wait()
}

// recordFinish records the status of a stream that has finished before its context.
func (k *caller) recordFinish(err error) {
	k.mu.Lock()
	defer k.mu.Unlock()
	if !k.ended && k.ctx.Err() == nil {
		k.outcome.finishErr = err
	}
}

func (k *caller) runSteps(steps []Step) {
	for _, step := range steps {
		if k.isOver() {
			return
		}
		switch step.Op {
		case Send:
			for n := 0; n < step.Count && !k.isOver(); n++ {
				k.sent++
				m := &message{Sequence: k.sent, Invalid: k.call.Invalid && k.sent == 1}
				k.send(pad(m, step.Size, k.call.Repetitive))
			}
		case Recv, Drain:
			for n := 0; (n < step.Count || step.Op == Drain) && !k.isOver(); n++ {
				k.recv()
			}
		case Pause:
			_ = sleep(k.ctx, time.Duration(step.Count)*tick)
		case Go:
			k.senders.Go(func() { k.runSteps(step.Steps) })
		case CloseSend:
			_ = k.stream.CloseSend() // it never fails
		case Header:
			k.awaitHeader()
		case Cancel:
			k.cancel()
		}
	}
}

// send sends m. io.EOF only means that the call has ended, and its timing is not defined.
func (k *caller) send(m *message) {
	if err := k.stream.SendMsg(m); err != nil && !errors.Is(err, io.EOF) && !k.isOver() {
		k.end(err)
	}
}

func (k *caller) recv() {
	m := new(message)
	err := k.stream.RecvMsg(m)
	if err == nil {
		k.record(describe(m))
		if k.call.Kind.serverStreams() {
			return
		}
	}
	if errors.Is(err, io.EOF) {
		err = nil
	}
	k.endWithMetadata(err)
}

// awaitHeader records the header. It is nil if the call has ended without one.
func (k *caller) awaitHeader() {
	md, err := k.stream.Header()
	if !k.isOver() {
		k.record(fmt.Sprintf("header %s present=%t %s", describeMetadata(md), md != nil, describeError(err)))
	}
	if md == nil && !k.isOver() {
		k.recv() // obtains the status
	}
}
