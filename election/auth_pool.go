package election

import (
	"crypto/tls"
	"strings"
	"sync"

	clientv3 "go.etcd.io/etcd/client/v3"
)

// An account identifies the etcd clients that can share a token.
type account struct {
	endpoints      string
	tls            *tls.Config
	user, password string
}

// authClients holds the process's open clients that have sent a request with a password. A process
// has a client for each group that it serves or calls, and needs only one login for all of them.
var authClients = struct {
	sync.Mutex
	open map[*clientAuth]*authenticator
}{open: map[*clientAuth]*authenticator{}}

// A clientAuth provides the interceptors that authenticate one client.
type clientAuth struct {
	client  *clientv3.Client
	account account // guarded by authClients
}

// authenticator returns the authenticator for the client's current endpoints, which may change.
func (c *clientAuth) authenticator() *authenticator {
	endpoints := strings.Join(c.client.Endpoints(), ",")
	authClients.Lock()
	defer authClients.Unlock()
	if a := authClients.open[c]; a != nil && c.account.endpoints == endpoints {
		return a
	}
	c.account.endpoints = endpoints
	a := &authenticator{user: c.account.user, password: c.account.password, token: placeholderToken}
	for other, shared := range authClients.open {
		if other != c && other.account == c.account {
			a = shared
			break
		}
	}
	if c.client.Ctx().Err() == nil { // otherwise forget may have run
		authClients.open[c] = a
	}
	return a
}

// forget removes a closed client.
func (c *clientAuth) forget() {
	authClients.Lock()
	defer authClients.Unlock()
	delete(authClients.open, c)
}
