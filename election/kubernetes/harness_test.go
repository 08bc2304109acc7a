package kubernetes

import (
	"bytes"
	"context"
	"crypto/rand"
	"errors"
	"flag"
	"fmt"
	"io"
	"log"
	"net/http"
	"strings"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"k8s.io/client-go/rest"

	"github.com/understudy-rpc/understudy/election"
	"github.com/understudy-rpc/understudy/internal/testutil/apiserver"
)

var useAPIServer = flag.Bool("apiserver", false, "test against a real kube-apiserver; see make suite NAME=kubernetes")

var server *apiserver.Server // nil without -apiserver

func TestMain(m *testing.M) {
	flag.Parse()
	if *useAPIServer {
		var err error
		if server, err = apiserver.Start(); err != nil {
			log.Fatal(err)
		}
		defer server.Close()
	}
	m.Run()
}

// inTime runs f in virtual time, unless the API server is real.
func inTime(t *testing.T, f func(*testing.T)) {
	if server != nil {
		f(t)
	} else {
		synctest.Test(t, f)
	}
}

// An env is an empty namespace.
type env struct {
	t         *testing.T
	ctx       context.Context
	config    *rest.Config
	namespace string
	restart   func() error
	outage    gate // blocks all clients
}

func newEnv(t *testing.T) *env {
	if server == nil {
		return newFakeEnv(t)
	}
	e := newFakeEnv(t)
	e.namespace = strings.ToLower(rand.Text())
	e.restart = server.Restart
	e.config = &rest.Config{Host: server.URL, BearerToken: server.AdminToken,
		TLSClientConfig: rest.TLSClientConfig{CAFile: server.CAFile}}
	_, _, err := server.Do(server.AdminToken, http.MethodPost, "/api/v1/namespaces",
		fmt.Sprintf(`{"metadata": {"name": %q}}`, e.namespace))
	e.check(err)
	return e
}

func newFakeEnv(t *testing.T) *env {
	ctx, cancel := context.WithTimeout(t.Context(), 5*time.Minute)
	t.Cleanup(cancel)
	fake := newFakeServer()
	return &env{t: t, ctx: ctx, namespace: "test", restart: fake.restart,
		config: &rest.Config{Host: "http://fake.invalid", Transport: fake}}
}

// run runs f with a new env.
func run(t *testing.T, f func(*testing.T, *env)) { inTime(t, func(t *testing.T) { f(t, newEnv(t)) }) }

func (e *env) check(err error) {
	e.t.Helper()
	if err != nil {
		e.t.Fatal(err)
	}
}

// A gate blocks its callers while it is shut.
type gate struct {
	mu     sync.Mutex
	opened chan struct{} // nil while the gate is open
}

func (g *gate) set(shut bool) {
	g.mu.Lock()
	defer g.mu.Unlock()
	if shut && g.opened == nil {
		g.opened = make(chan struct{})
	} else if !shut && g.opened != nil {
		close(g.opened)
		g.opened = nil
	}
}

func (g *gate) pass(ctx context.Context) error {
	g.mu.Lock()
	opened := g.opened
	g.mu.Unlock()
	if opened != nil {
		select {
		case <-opened:
		case <-ctx.Done():
		}
	}
	return ctx.Err()
}

// A client is one process's handle to a group, with a faulty connection. It implements
// electiontest.Client.
type client struct {
	election.Election
	backend
	env       *env
	next      http.RoundTripper
	partition gate

	mu        sync.Mutex
	requests  []string                                    // method and URL
	intercept func(*http.Request) (*http.Response, error) // returns nil, nil to pass the request on
}

// backend gives access to the fields of group, without hiding the methods of Election.
type backend struct{ *group }

const (
	shortTTL = time.Second
	longTTL  = time.Hour
)

func (e *env) client(name string, ttl time.Duration) *client {
	e.t.Helper()
	c := &client{env: e}
	config := rest.CopyConfig(e.config)
	config.Wrap(func(next http.RoundTripper) http.RoundTripper { c.next = next; return c })
	store, err := New(config, e.namespace)
	e.check(err)
	e.t.Cleanup(store.Close)
	c.group = store.open(name, election.Config{TTL: ttl})
	c.Election = election.New(c.group)
	return c
}

func (c *client) RoundTrip(req *http.Request) (*http.Response, error) {
	pass := func() error { return errors.Join(c.env.outage.pass(req.Context()), c.partition.pass(req.Context())) }
	if err := pass(); err != nil {
		return nil, err
	}
	c.mu.Lock()
	c.requests = append(c.requests, req.Method+" "+req.URL.RequestURI())
	intercept := c.intercept
	c.mu.Unlock()
	if intercept != nil {
		if resp, err := intercept(req); resp != nil || err != nil {
			return resp, err
		}
	}
	resp, err := c.next.RoundTrip(req)
	if err == nil {
		resp.Body = gatedBody{resp.Body, pass}
	}
	return resp, err
}

type gatedBody struct {
	io.ReadCloser
	pass func() error
}

func (b gatedBody) Read(p []byte) (int, error) {
	n, err := b.ReadCloser.Read(p)
	if err := b.pass(); err != nil {
		return 0, err
	}
	return n, err
}

func (c *client) setIntercept(f func(*http.Request) (*http.Response, error)) {
	c.mu.Lock()
	defer c.mu.Unlock()
	c.intercept = f
}

// takeRequests returns the requests since the last call.
func (c *client) takeRequests() (requests []string) {
	c.mu.Lock()
	defer c.mu.Unlock()
	requests = c.requests
	c.requests = nil
	return requests
}

func (c *client) Partition() { c.partition.set(true) }
func (c *client) Heal()      { c.partition.set(false) }

func (c *client) HoldNext() (resume func()) { return c.hold(http.MethodPut) }

// hold fails the next request with the given method. resume waits for it, and then delivers it.
func (c *client) hold(method string) (resume func()) {
	held := make(chan *http.Request, 1)
	c.setIntercept(func(req *http.Request) (*http.Response, error) {
		if req.Method != method {
			return nil, nil
		}
		c.setIntercept(nil)
		body, _ := io.ReadAll(req.Body)
		req = req.Clone(context.Background())
		req.Body = io.NopCloser(bytes.NewReader(body))
		held <- req
		return nil, errors.New("connection lost")
	})
	return func() {
		resp, err := c.next.RoundTrip(<-held)
		c.env.check(err)
		resp.Body.Close()
	}
}

func testReplica(name string, incarnation uint64) election.Replica {
	return election.Replica{Member: election.Member{Name: name, Incarnation: incarnation}, Addr: "host:1"}
}

// A node is a client with a registration.
type node struct {
	*client
	self election.Registration
	me   election.Member
}

func (e *env) node(group, name string, ttl time.Duration) *node {
	e.t.Helper()
	c := e.client(group, ttl)
	r := testReplica(name, 1)
	self, err := c.Register(e.ctx, r, election.Member{})
	e.check(err)
	n := &node{c, self, r.Member}
	e.t.Cleanup(n.kill)
	return n
}

// kill stops the node's heartbeats and leaves its registration in the store.
func (n *node) kill() {
	ended, cancel := context.WithCancel(context.Background())
	cancel()
	_ = n.self.Close(ended)
}

// bootstrap creates the group g with the in-sync members a, the primary, and b.
func (e *env) bootstrap(ttl time.Duration) (a, b *node, epoch uint64) {
	e.t.Helper()
	a, b = e.node("g", "a", ttl), e.node("g", "b", ttl)
	epoch, err := a.Create(e.ctx, election.Group{ID: 1}, a.self)
	e.check(err)
	e.check(a.AddInSync(e.ctx, epoch, b.me))
	return a, b, epoch
}

func (c *client) read() election.State {
	c.env.t.Helper()
	s, err := c.Read(c.env.ctx)
	c.env.check(err)
	return s
}

// await returns the first State from states that satisfies ok.
func (e *env) await(states <-chan election.State, what string, ok func(election.State) bool) election.State {
	e.t.Helper()
	for s := range states {
		if ok(s) {
			return s
		}
	}
	e.t.Fatalf("timed out waiting for %s", what)
	return election.State{}
}

// edit changes the group's ConfigMap unconditionally, like a deployment tool.
func (c *client) edit(change func(*configMap)) {
	c.env.t.Helper()
	object := c.configMap()
	object.ResourceVersion = ""
	change(&object)
	c.env.check(send(c.env.ctx, c.store.request(http.MethodPut, configMaps).Name(c.object).
		SetHeader("Content-Type", "application/json").Body(encode(object)), nil))
}

func (c *client) configMap() (object configMap) {
	c.env.t.Helper()
	c.env.check(c.store.get(c.env.ctx, configMaps, c.object, &object))
	return object
}

func (c *client) lease(replica string) (l lease) {
	c.env.t.Helper()
	c.env.check(c.store.get(c.env.ctx, leases, c.leaseName(replica), &l))
	return l
}

func (c *client) deleteConfigMap() {
	c.env.t.Helper()
	c.env.check(send(c.env.ctx, c.store.request(http.MethodDelete, configMaps).Name(c.object), nil))
}
