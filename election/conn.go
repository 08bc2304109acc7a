package election

import (
	"crypto/tls"
	"net"
	"strings"
	"sync"
	"sync/atomic"

	clientv3 "go.etcd.io/etcd/client/v3"
)

// An EtcdConn is a [Store] in etcd that shares its client with the other EtcdConns of the process
// that have the same endpoints and credentials. It is safe for concurrent use.
//
// Unstable: this serves Understudy's own packages and tests, and may change in any release.
type EtcdConn struct {
	Store
	client atomic.Pointer[sharedClient] // written under sharedClients
	closed bool                         // guarded by sharedClients
}

// sharedClients holds the clients that have at least one user.
var sharedClients = struct {
	sync.Mutex
	open map[account]*sharedClient
}{open: map[account]*sharedClient{}}

type sharedClient struct {
	*clientv3.Client
	account account
	users   int // guarded by sharedClients

	// A client of a sharded service has an EtcdConn for each shard, so they must share this lock.
	watchHedging sync.Mutex
}

// Connect is like [Dial] followed by [NewEtcdStore], but reuses the client of an open EtcdConn
// with equal endpoints and credentials, including the tls pointer. It does not wait for a
// connection. The caller must close the result after its registrations and watches.
//
// Unstable: this serves Understudy's own packages and tests, and may change in any release.
func Connect(endpoints []string, tls *tls.Config, username, password string, opts ...EtcdOption) (*EtcdConn, error) {
	sharedClients.Lock()
	defer sharedClients.Unlock()
	client, err := acquireClient(endpoints, account{tls: tls, user: username, password: password})
	if err != nil {
		return nil, err
	}
	c := new(EtcdConn)
	c.client.Store(client)
	c.Store = newEtcdStore(func() *clientv3.Client { return c.client.Load().Client }, &client.watchHedging, opts)
	return c, nil
}

// SetEndpoints sends the later requests of all groups opened through c to other endpoints. Watches
// follow within 5 s. Other EtcdConns are not affected. After an error, c is unchanged. The error
// is [net.ErrClosed] after Close.
func (c *EtcdConn) SetEndpoints(endpoints []string) error {
	sharedClients.Lock()
	defer sharedClients.Unlock()
	if c.closed {
		return net.ErrClosed
	}
	client, err := acquireClient(endpoints, c.client.Load().account)
	if err != nil {
		return err
	}
	c.client.Swap(client).unref()
	return nil
}

// Close stops using the client, and closes it if c was its last user. It is idempotent.
func (c *EtcdConn) Close() error {
	sharedClients.Lock()
	defer sharedClients.Unlock()
	if !c.closed {
		c.closed = true
		c.client.Load().unref()
	}
	return nil
}

// acquireClient returns the client for the endpoints and credentials. It requires sharedClients.
func acquireClient(endpoints []string, a account) (*sharedClient, error) {
	a.endpoints = strings.Join(endpoints, ",")
	c := sharedClients.open[a]
	if c == nil {
		client, err := Dial(endpoints, a.tls, a.user, a.password)
		if err != nil {
			return nil, err
		}
		c = &sharedClient{Client: client, account: a}
		sharedClients.open[a] = c
	}
	c.users++
	return c, nil
}

// unref requires sharedClients.
func (c *sharedClient) unref() {
	c.users--
	if c.users == 0 {
		delete(sharedClients.open, c.account)
		_ = c.Close() // fails only if it is already closed
	}
}
