package stock

import (
	"context"
	"crypto/rand"
	"fmt"
	"os"
	"path/filepath"
	"slices"
	"sync"
	"time"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/understudy-rpc/understudy/internal/testutil/process"
)

// A Kind is a language and a way to choose replicas.
type Kind struct {
	Name string

	program, driver string
	roundRobin      bool
}

// The clients of examples/, and those that the guide recommends behind a proxy.
var (
	Node             = Kind{"node", "node", "driver.mjs", false}
	Python           = Kind{"python", "python3", "driver.py", false}
	NodeRoundRobin   = Kind{"node_round_robin", "node", "driver.mjs", true}
	PythonRoundRobin = Kind{"python_round_robin", "python3", "driver.py", true}
)

// The values of [Command.Do]. Each names the fields that it uses.
const (
	DoAppend    = "append"    // calls Append: Text, Padding, WorkMs, TimeoutMs, Key
	DoFail      = "fail"      // calls Fail: Code, TimeoutMs
	DoWaitFail  = "wait-fail" // calls Fail through the function for waiting calls: Code
	DoTake      = "take"      // calls Take through that function: WaitMs, Code
	DoTakeOnce  = "take-once" // calls Take with a new key, which a worker must not do: WaitMs
	DoSubscribe = "subscribe" // replies only when the subscription ends: Subscriber, After
	DoBlock     = "block"     // blocks the event loop, or all threads: WaitMs
	DoClose     = "close"     // closes the client, but does not end the process

	DoFailRead   = "fail-read"   // calls FailRead
	DoFailStream = "fail-stream" // subscribes to FailStream

	// DoAbortReading aborts a subscription at its first message, and replies with the Number of
	// messages that it has yielded. Only Node has it.
	DoAbortReading = "abort-reading"

	// DoBreakLog makes the client's log function throw from now on. Only Node has it.
	DoBreakLog = "break-log"
	// DoCountThreads replies with the Number of threads, including its own. Only Python has it.
	DoCountThreads = "count-threads"

	doConnect = "connect"
)

// A Command is a request to a driver, which executes its commands concurrently.
type Command struct {
	Do string `json:"do"`

	Text       string     `json:"text,omitempty"`
	Padding    int        `json:"padding,omitempty"` // in bytes
	WorkMs     int        `json:"workMs,omitempty"`
	TimeoutMs  int        `json:"timeoutMs,omitempty"`
	Key        string     `json:"key,omitempty"`
	Code       codes.Code `json:"code,omitempty"`
	WaitMs     int        `json:"waitMs,omitempty"`
	Subscriber int        `json:"subscriber"`
	After      uint64     `json:"after,omitempty"`

	// These apply to every call and subscription.
	Token        string `json:"token,omitempty"`        // sent as metadata
	MetadataKey  string `json:"metadataKey,omitempty"`  // sent as the metadata idempotency-key, instead of Token
	AbortAfterMs int    `json:"abortAfterMs,omitempty"` // cancels it, which fails the command
	Async        bool   `json:"async,omitempty"`        // in Python, uses the methods for coroutines
	EmptyKey     bool   `json:"emptyKey,omitempty"`     // passes "" as the key

	Addresses  []string `json:"addresses,omitempty"`
	TLS        string   `json:"tls,omitempty"`
	ServerName string   `json:"serverName,omitempty"`
	RoundRobin bool     `json:"roundRobin,omitempty"`
	DialOptions
}

// DialOptions configure a client of examples/. The zero value selects its defaults.
type DialOptions struct {
	Authorization   string `json:"authorization,omitempty"` // sent as call credentials, as in the README
	CheckIntervalMs int    `json:"checkIntervalMs,omitempty"`
}

func (c Command) String() string { return c.Do }

// A Reply is the result of a command, or a message of a subscription.
type Reply struct {
	// These are the fields of the service's Entry.
	Number  uint64
	Text    string
	Replica string

	Code    codes.Code
	Message string
	Key     string // of a call that may have been executed

	Subscriber int
}

// A Client is a Node or Python process. Its methods are safe for concurrent use.
type Client struct {
	Kind
	Options DialOptions // set it before Dial or Connect

	config Config
	child  *process.Child[Command, Reply]

	mu    sync.Mutex     // guards feeds
	feeds [][]feedRecord // by subscriber
}

// A feedRecord is a message that a subscriber has received.
type feedRecord struct {
	number uint64
	text   string
	at     time.Time
}

// StartClient starts a process, which has yet to connect.
func (g *Group) StartClient(kind Kind) (*Client, error) {
	log, err := g.openLog(kind.Name)
	if err != nil {
		return nil, err
	}

	c := &Client{Kind: kind, config: g.config}
	spec := process.Spec{Name: kind.Name, Program: filepath.Join(g.config.Clients, kind.program),
		Args: []string{filepath.Join(g.config.Clients, kind.driver)}, Stderr: log}
	c.child, err = process.StartChild[Command](spec, c.record)
	if err != nil {
		return nil, err
	}

	g.clients = append(g.clients, c)
	return c, nil
}

// Do executes a command. If the client has thrown a gRPC error, Do returns its status.
func (c *Client) Do(ctx context.Context, command Command) (Reply, error) {
	reply, err := c.child.Call(ctx, command)
	if err != nil {
		return reply, err
	}
	return reply, status.Error(reply.Code, reply.Message)
}

// Append appends a random text.
func (c *Client) Append(ctx context.Context) (Reply, error) {
	return c.Do(ctx, Command{Do: DoAppend, Text: rand.Text()})
}

// Dial replaces the process's client by one for addrs. It makes no call.
func (c *Client) Dial(ctx context.Context, addrs []string) error {
	_, err := c.Do(ctx, Command{Do: doConnect, Addresses: addrs, RoundRobin: c.roundRobin,
		TLS: filepath.Join(c.config.Dir, clientTLS), ServerName: c.config.Service, DialOptions: c.Options})
	return err
}

// ReadLog returns what the group's processes of this kind have written to standard error.
func (c *Client) ReadLog() (string, error) {
	log, err := os.ReadFile(filepath.Join(c.config.Dir, c.Name+".log"))
	return string(log), err
}

// Connect connects to one address of each replica. A client chooses its replica at random, so
// Connect repeats that until an entry that it appends has entered the group at the given replica.
func (c *Client) Connect(ctx context.Context, addrs []string, replica int) error {
	return process.Poll(ctx, stepTimeout, func() error {
		if err := c.Dial(ctx, addrs); err != nil {
			return err
		}
		if c.roundRobin {
			return c.awaitAllReplicas(ctx)
		}

		entry, err := c.EntryReplica(ctx)
		if err == nil && entry != replica {
			return fmt.Errorf("%s calls replica %d, want %d", c.Name, entry, replica)
		}
		return err
	})
}

// awaitAllReplicas waits until round robin has a connection to each replica.
func (c *Client) awaitAllReplicas(ctx context.Context) error {
	for seen := map[int]bool{}; len(seen) < GroupSize; {
		entry, err := c.EntryReplica(ctx)
		if err != nil {
			return err
		}
		seen[entry] = true
	}
	return nil
}

// EntryReplica appends an entry, and returns the replica that the client has called.
func (c *Client) EntryReplica(ctx context.Context) (int, error) {
	reply, err := c.Append(ctx)
	if err != nil {
		return 0, fmt.Errorf("%s: %w", c.Name, err)
	}

	for i := range GroupSize {
		if reply.Replica == replicaName(i) {
			return i, nil
		}
	}
	return 0, fmt.Errorf("%s: the reply names the unknown replica %q", c.Name, reply.Replica)
}

// newFeed returns the number of a new subscriber.
func (c *Client) newFeed() int {
	c.mu.Lock()
	defer c.mu.Unlock()
	c.feeds = append(c.feeds, nil)
	return len(c.feeds) - 1
}

func (c *Client) record(r Reply) {
	c.mu.Lock()
	defer c.mu.Unlock()
	if r.Subscriber < len(c.feeds) {
		c.feeds[r.Subscriber] = append(c.feeds[r.Subscriber], feedRecord{r.Number, r.Text, time.Now()})
	}
}

// allFeeds returns what each subscriber has received so far.
func (c *Client) allFeeds() [][]feedRecord {
	c.mu.Lock()
	defer c.mu.Unlock()
	return slices.Clone(c.feeds)
}
