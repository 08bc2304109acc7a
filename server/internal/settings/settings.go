// Package settings holds what replicas and clients share of their configuration: reading flags from
// the environment, and connecting to the store.
package settings

import (
	"cmp"
	"crypto/tls"
	"errors"
	"flag"
	"fmt"
	"net"
	"slices"
	"strings"

	"google.golang.org/grpc"

	"github.com/understudy-rpc/understudy/election"
	"github.com/understudy-rpc/understudy/internal/locator"
	"github.com/understudy-rpc/understudy/internal/usertext"
	"github.com/understudy-rpc/understudy/server/internal/certs"
	"github.com/understudy-rpc/understudy/transport"
)

// Common has the fields of client.Config, which documents them.
type Common struct {
	Dev              bool
	Etcd             string
	EtcdPrefix       string
	EtcdTLS          string
	EtcdUser         string
	EtcdPasswordFile string
	EtcdInsecure     bool
	Kubernetes       string
	Seeds            string
	Store            election.Store
	TLS              string
	Insecure         bool
}

// Declare declares the flags of c, with its current values as their defaults.
func (c *Common) Declare(f *flag.FlagSet) {
	f.BoolVar(&c.Dev, "dev", c.Dev,
		"development mode: plaintext on loopback, and no state is saved; without -etcd, one process serves alone")
	f.StringVar(&c.Etcd, "etcd", c.Etcd, "comma-separated `host:port` list of etcd; a replica needs it or -kubernetes")
	f.StringVar(&c.EtcdPrefix, "etcd-prefix", c.EtcdPrefix, "`prefix` of the keys in etcd (default /understudy/)")
	PathVar(f, &c.EtcdTLS, "etcd-tls", "`directory` with ca.crt for etcd, and optionally tls.crt and tls.key; "+
		"an etcd on another host needs it or -etcd-insecure")
	f.StringVar(&c.EtcdUser, "etcd-user", c.EtcdUser, "`name` of the etcd user")
	PathVar(f, &c.EtcdPasswordFile, "etcd-password-file", "`file` with the etcd user's password")
	f.BoolVar(&c.EtcdInsecure, "etcd-insecure", c.EtcdInsecure, "allow plaintext to an etcd on another host")
	f.StringVar(&c.Kubernetes, "kubernetes", c.Kubernetes,
		"use the Kubernetes API in this `namespace` instead of etcd; needs the option WithKubernetes")
	f.StringVar(&c.Seeds, "seeds", c.Seeds,
		"comma-separated `host:port` list of replicas, through which a client finds a service without a store")
	PathVar(f, &c.TLS, "tls", "`directory` with ca.crt, tls.crt and tls.key, which may be replaced at any time; "+
		"required without -insecure or -dev")
	f.BoolVar(&c.Insecure, "insecure", c.Insecure,
		"use plaintext instead of -tls; anyone who can connect can read and change the state")
}

// devEtcd is the etcd of understudyctl dev, which a client uses if only Dev is set.
const devEtcd = "127.0.0.1:2379"

// Problems collects the reasons to refuse a configuration.
type Problems []error

// AddIf adds a problem if found is true. The message has the form "cause; remedy".
func (p *Problems) AddIf(found bool, format string, args ...any) {
	if found {
		*p = append(*p, fmt.Errorf(format, args...))
	}
}

// HasStore reports whether c names a store.
func (c Common) HasStore() bool { return c.Etcd != "" || c.Kubernetes != "" || c.Store != nil }

// Check returns what is unsafe or contradictory about c. It does not require a store, because
// replicas and clients have different alternatives to one.
func (c Common) Check() (p Problems) {
	stores := 0
	for _, isSet := range []bool{c.Etcd != "", c.Kubernetes != "", c.Store != nil} {
		if isSet {
			stores++
		}
	}
	p.AddIf(stores > 1, "several stores are configured; set only one of -etcd, -kubernetes and Config.Store")
	p.AddIf(stores > 0 && c.Seeds != "", "-seeds replaces the store, but one is configured; remove either")

	usesDevEtcd := c.Dev && stores == 0 && c.Seeds == ""
	p.AddIf(c.Etcd == "" && !usesDevEtcd && c.hasEtcdSettings(),
		"the -etcd-* settings have no effect without -etcd; set it, or remove them")
	p.AddIf((c.EtcdUser == "") != (c.EtcdPasswordFile == ""),
		"only one of -etcd-user and -etcd-password-file is set; set both or neither")
	p.AddIf(c.EtcdTLS != "" && c.EtcdInsecure, "-etcd-insecure contradicts -etcd-tls; remove it")
	p.AddIf(c.TLS != "" && c.Insecure, "-insecure contradicts -tls; remove it")

	for _, seed := range c.seeds() {
		host, port, err := net.SplitHostPort(seed)
		isValid := err == nil && port != ""
		p.AddIf(!isValid, "-seeds has %q, which is not host:port", seed)
		p.AddIf(isValid && c.Dev && !IsLoopback(host),
			"-dev has no TLS, but -seeds has %s, which is not a loopback address; remove -dev", seed)
	}

	if c.Dev {
		const deployment = "-dev is for one machine, but %s suggests a deployment; remove it, or remove -dev"
		p.AddIf(c.HasRemoteEtcd(), deployment, "-etcd")
		p.AddIf(c.Kubernetes != "", deployment, "-kubernetes")
		p.AddIf(c.TLS != "", deployment, "-tls")
		return p
	}

	p.AddIf(c.HasRemoteEtcd() && c.EtcdTLS == "" && !c.EtcdInsecure,
		"the connection to etcd has no TLS; set -etcd-tls, or -etcd-insecure if the network is trusted")
	p.AddIf(c.TLS == "" && !c.Insecure,
		"no certificates are configured; set -tls, or -insecure if the network is trusted")
	return p
}

func (c Common) hasEtcdSettings() bool {
	return c.EtcdPrefix+c.EtcdTLS+c.EtcdUser+c.EtcdPasswordFile != "" || c.EtcdInsecure
}

func (c Common) seeds() []string { return locator.SplitList(c.Seeds) }

func (c Common) etcdEndpoints() []string { return locator.SplitList(cmp.Or(c.Etcd, devEtcd)) }

// HasRemoteEtcd reports whether an endpoint of etcd is not a loopback address.
func (c Common) HasRemoteEtcd() bool {
	return c.Etcd != "" && slices.ContainsFunc(c.etcdHosts(), func(host string) bool { return !IsLoopback(host) })
}

func (c Common) etcdHosts() (hosts []string) {
	for _, endpoint := range c.etcdEndpoints() {
		hosts = append(hosts, Host(endpoint))
	}
	return hosts
}

// Host returns the host of addr, which may lack a port.
func Host(addr string) string {
	if host, _, err := net.SplitHostPort(addr); err == nil {
		return host
	}
	return addr
}

// IsLoopback reports whether host is reachable only from this machine.
func IsLoopback(host string) bool {
	return strings.EqualFold(host, "localhost") || net.ParseIP(host).IsLoopback()
}

// A Location tells a replica or a client where to find a service's groups.
type Location struct {
	// Target is the part of the service's target that follows "scheme://".
	Target string
	// Seeds, if there are any, replace the store for a client.
	Seeds []string
	// Store is nil for etcd, to which the library connects with the fields below.
	Store          election.Store
	TLS            *tls.Config
	User, Password string
	// Certificates is the source of TLS, or nil.
	Certificates *certs.Source
}

// HasCredentials reports whether the settings configure TLS or a user for etcd. Only then may they
// replace the credentials from an option, which would otherwise silently become plaintext.
func (l Location) HasCredentials() bool { return l.TLS != nil || l.User != "" }

// An OfflineStore is the empty store of a client that never connects to a replica.
type OfflineStore struct{ election.Store }

// ClientOptions holds the options of package client. It is declared here so that package server can
// set Replica, which has no public option.
type ClientOptions struct {
	Transport  []transport.Option
	GRPC       []grpc.DialOption
	Kubernetes Connector
	Replica    string // the service whose replica dials, for its nested calls; empty for a client
}

// A Connector returns the store in a Kubernetes namespace.
type Connector func(namespace string) (election.Store, error)

// NewConnector adapts a function that returns a concrete store.
func NewConnector[S election.Store](connect func(namespace string) (S, error)) Connector {
	return func(namespace string) (election.Store, error) { return connect(namespace) }
}

var errNoKubernetes = errors.New("-kubernetes is set, but this program does not include the Kubernetes store; " +
	"pass the option WithKubernetes(kubernetes.Connect), from package election/kubernetes")

// Locate loads the credentials for the store, and reports all that are unusable. It sends nothing.
// kubernetes is nil if the program does not include that store.
func (c Common) Locate(service string, kubernetes Connector) (Location, error) {
	var p Problems
	err := election.ValidName(service)
	p.AddIf(err != nil, "service name: %w", err)

	l := Location{Target: "/" + service, Seeds: c.seeds(), Store: c.Store, User: c.EtcdUser}
	switch {
	case c.Kubernetes != "" && kubernetes == nil:
		p = append(p, errNoKubernetes)
	case c.Kubernetes != "":
		l.Store, err = kubernetes(c.Kubernetes)
		p.AddIf(err != nil, "-kubernetes: %w", err)
	case l.Store == nil && l.Seeds == nil:
		p = append(p, c.locateEtcd(&l)...)
	}
	return l, errors.Join(p...)
}

// locateEtcd adds the endpoints and the credentials of etcd to l.
func (c Common) locateEtcd(l *Location) (p Problems) {
	err := locator.CheckEndpoints(c.etcdEndpoints())
	p.AddIf(err != nil, "-etcd: %w", err)

	l.Target = strings.Join(c.etcdEndpoints(), ",") + l.Target
	if c.EtcdPrefix != "" {
		l.Target += "?prefix=" + c.EtcdPrefix
	}

	if c.EtcdTLS != "" {
		source, err := certs.Open(c.EtcdTLS, "")
		p.AddIf(err != nil, "-etcd-tls: %w", err)
		if err == nil {
			l.TLS = source.ClientConfig(c.etcdHosts())
			l.Certificates = source
		}
	}

	if c.EtcdPasswordFile != "" {
		l.Password, err = usertext.ReadPassword(c.EtcdPasswordFile)
		p.AddIf(err != nil, "-etcd-password-file: %w", err)
	}
	return p
}
