package differential

import (
	"encoding/json"
	"fmt"
	"slices"
	"time"
)

// Sizes, in bytes.
const (
	KiB = 1 << 10
	MiB = 1 << 20
)

// Pauses last whole ticks, and calls are canceled between two ticks. Both sides are then blocked,
// so the latency of replication cannot decide what a cancellation interrupts.
const tick = 400 * time.Millisecond

// Script is a program for a client and a server, with the configuration of both.
type Script struct {
	// These fields apply only to the run on a group.
	Way         Way
	Level       string        `json:",omitempty"` // the group's, unless it is the default
	Kill        time.Duration `json:",omitempty"` // when the primary is killed; 0 for never
	Tables      bool          `json:",omitempty"`
	Journals    bool          `json:",omitempty"`
	SmallMemory bool          `json:",omitempty"` // the replicas have the lowest memory limit
	Bandwidth   Bandwidth     `json:",omitzero"`

	Cold    bool `json:",omitempty"` // no call precedes the script
	MaxRecv int  `json:",omitempty"` // grpc.MaxRecvMsgSize; 0 for the default
	MaxSend int  `json:",omitempty"` // grpc.MaxSendMsgSize; 0 for the default

	// ServerInterceptors are keys of serverInterceptors or links, or "authz". With OuterServer, the
	// first is installed by grpc.UnaryInterceptor and grpc.StreamInterceptor, before all chained
	// ones.
	ServerInterceptors []string `json:",omitempty"`
	OuterServer        bool     `json:",omitempty"`
	// Replicated are keys of links. They are replicated interceptors, or the innermost of a plain
	// server.
	Replicated []string `json:",omitempty"`
	// Program runs where ServerInterceptors has the name "program".
	Program Program `json:",omitzero"`
	// Telemetry adds gRPC's OpenTelemetry plugin to the server, after those interceptors.
	Telemetry bool `json:",omitempty"`
	// ClientInterceptor is a key of clientInterceptors. It runs before the library's interceptors,
	// or with InnerClient after them.
	ClientInterceptor string `json:",omitempty"`
	InnerClient       bool   `json:",omitempty"`

	Secure      bool   `json:",omitempty"` // the connection counts as one with TLS
	Credentials Source `json:",omitempty"` // of the connection's per-RPC credentials, if it has any
	Principals  bool   `json:",omitempty"` // each copy of each call has its own principal

	Calls []Call // at most maxCalls; they share one connection
}

const maxCalls = 3

// Way is how the client reaches a group.
type Way string

// The library's client in each load mode, and a stock client at each kind of replica.
const (
	Quiet        Way = "quiet"
	Busy         Way = "busy"
	Crowded      Way = "crowded"
	Flapping     Way = "flapping"
	StockPrimary Way = "stock at the primary"
	StockBackup  Way = "stock at a backup"
	StockBusy    Way = "stock at a backup, busy"
)

func (w Way) isStock() bool { return w == StockPrimary || w == StockBackup || w == StockBusy }

// Kind tells which sides of a call stream.
type Kind string

// The four kinds of gRPC method.
const (
	Unary    Kind = "Unary"
	Upload   Kind = "Upload"
	Download Kind = "Download"
	Bidi     Kind = "Bidi"
)

func (k Kind) clientStreams() bool { return k == Upload || k == Bidi }
func (k Kind) serverStreams() bool { return k == Download || k == Bidi }

// Class tells where a group runs a handler.
type Class string

// The classes. Only a unary method of a service with tables is primary-only or ordinary.
const (
	Ordered     Class = "Ordered"
	ReadOnly    Class = "ReadOnly"
	PrimaryOnly Class = "PrimaryOnly"
	Ordinary    Class = "Ordinary"
)

// hasContextOfRPC reports whether a handler has the context of its RPC, as in plain gRPC.
func (c Class) hasContextOfRPC() bool { return c == ReadOnly || c == Ordinary }

// Key tells which key a call has. It is NoKey in a service without tables.
type Key string

// The choices of a key.
const (
	NoKey     Key = ""
	OwnKey    Key = "own"    // each copy of the call has its own
	SharedKey Key = "shared" // one key for the whole script
)

// Live tells how the handler of a read-only stream waits for the events of the script's publisher.
// It sends message n of its steps only once event n exists.
type Live string

// The kinds of live read. On a plain server, all of them use a mutex and a condition variable.
const (
	NotLive      Live = ""
	WaitForEach  Live = "wait"   // calls understudy.Wait before each message
	FollowEach   Live = "follow" // calls understudy.Follow for consecutive Send steps
	FollowLatest Live = "latest" // is like FollowEach, but skips to the message of the newest event
)

// Call is one call, or a burst of equal ones.
type Call struct {
	Kind  Kind
	Class Class
	Key   Key `json:",omitempty"`

	Live    Live `json:",omitempty"`
	Publish int  `json:",omitempty"` // the events that each copy of a unary write appends

	Start    time.Duration `json:",omitempty"`
	Copies   int           // at least 1
	Interval time.Duration `json:",omitempty"` // between the starts of the copies
	Timeout  time.Duration `json:",omitempty"` // 0 for no deadline
	Cancel   time.Duration `json:",omitempty"` // after the start; 0 for never

	Token Token `json:",omitzero"`

	Metadata   int  `json:",omitempty"` // the size of a replicated metadata value; 0 for none
	BadToken   bool `json:",omitempty"` // makes interceptors such as "auth" reject the call
	Compress   bool `json:",omitempty"`
	Repetitive bool `json:",omitempty"` // the padding of messages compresses well
	MaxRecv    int  `json:",omitempty"` // grpc.MaxCallRecvMsgSize; 0 for the default
	MaxSend    int  `json:",omitempty"` // grpc.MaxCallSendMsgSize; 0 for the default

	// Request is the size of the request unless the client streams, and Reply is the size of the
	// response unless the server streams.
	Request int  `json:",omitempty"`
	Reply   int  `json:",omitempty"`
	Invalid bool `json:",omitempty"` // validators reject the first request

	// After its steps, the client of a stream receives until the call ends. After its steps, the
	// handler returns Result.
	Client  []Step `json:",omitempty"`
	Handler []Step `json:",omitempty"`
	Result  Result `json:",omitzero"`
}

// Result is what a handler returns. The zero value is success.
type Result struct {
	Code    uint32 `json:",omitempty"`
	Length  int    `json:",omitempty"` // of the text that is appended to the status message
	Details bool   `json:",omitempty"`
	Plain   bool   `json:",omitempty"` // an error that is not a status
	Domain  bool   `json:",omitempty"` // the plain error wraps errDomain
	Once    bool   `json:",omitempty"` // the handler succeeds when retryLink calls it again
	Panic   bool   `json:",omitempty"` // requires the interceptor "recovery"
	NoReply bool   `json:",omitempty"` // the handler of an upload succeeds without a response
}

// Op is the operation of a step.
type Op string

// The operations of both sides.
const (
	Send  Op = "send"  // Count messages of Size bytes
	Recv  Op = "recv"  // Count messages
	Drain Op = "drain" // receives until the other side has finished
	Pause Op = "pause" // for Count ticks
	Go    Op = "go"    // starts Steps in a goroutine
)

// The operations of a client.
const (
	CloseSend Op = "close send"
	Header    Op = "header"
	Cancel    Op = "cancel" // at once, while messages may be on their way
)

// The operations of a handler. The metadata has a value of Size bytes, and an entry for Name if
// set.
const (
	SetHeader  Op = "set header"
	SendHeader Op = "send header"
	SetTrailer Op = "set trailer"
)

// Step is one instruction for a client or a handler.
type Step struct {
	Op    Op
	Size  int    `json:",omitempty"`
	Count int    `json:",omitempty"`
	Name  string `json:",omitempty"`
	Steps []Step `json:",omitempty"`

	// Answers makes a handler's only Send step receive a request before each of its messages.
	Answers bool `json:",omitempty"`
}

// String returns s as JSON, which is the format of the files in testdata.
func (s Script) String() string {
	text, err := json.Marshal(s)
	if err != nil {
		return err.Error()
	}
	return string(text)
}

func (s Script) clone() Script {
	s.ServerInterceptors = slices.Clone(s.ServerInterceptors)
	s.Replicated = slices.Clone(s.Replicated)
	s.Program = Program{slices.Clone(s.Program.Before), slices.Clone(s.Program.After)}
	s.Calls = slices.Clone(s.Calls)
	for i := range s.Calls {
		c := &s.Calls[i]
		c.Client = cloneSteps(c.Client)
		c.Handler = cloneSteps(c.Handler)
	}
	return s
}

func cloneSteps(steps []Step) []Step {
	steps = slices.Clone(steps)
	for i := range steps {
		steps[i].Steps = cloneSteps(steps[i].Steps)
	}
	return steps
}

// key returns the key of a copy of call i, or "" if it has none.
func (c Call) key(i, copy int) string {
	if c.Key == OwnKey {
		return fmt.Sprintf("k%d.%d", i, copy)
	}
	return string(c.Key)
}

// sizesOf returns the size of each message that steps send.
func sizesOf(steps []Step) []int {
	var sizes []int
	for _, step := range steps {
		if step.Op == Send {
			sizes = append(sizes, slices.Repeat([]int{step.Size}, step.Count)...)
		}
		sizes = append(sizes, sizesOf(step.Steps)...)
	}
	return sizes
}

// usage sums up what steps do.
type usage struct {
	messages, bytes int
	largest         int
	paused          time.Duration
}

func (u *usage) addMessages(count, size int) {
	u.messages += count
	u.bytes += count * size
	u.largest = max(u.largest, size)
}

func (u *usage) addSteps(steps []Step) {
	for _, step := range steps {
		switch step.Op {
		case Send:
			u.addMessages(step.Count, step.Size)
		case Pause:
			u.paused += time.Duration(step.Count) * tick
		case Go:
			u.addSteps(step.Steps)
		case SetHeader, SendHeader, SetTrailer:
			u.bytes += step.Size
		}
	}
}

func usageOf(steps []Step) usage {
	var u usage
	u.addSteps(steps)
	return u
}

// usage returns the usage of one copy of the call, on both sides.
func (c Call) usage() usage {
	u := usage{bytes: c.Metadata + 2*c.Token.Size}
	u.addMessages(1, c.Request)
	u.addMessages(1, c.Reply)
	u.addSteps(c.Client)
	u.addSteps(c.Handler)
	return u
}
