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
	"os"
	"slices"
	"strings"

	"github.com/understudy-rpc/understudy/election"
	"github.com/understudy-rpc/understudy/server/internal/certs"
)

// Variable returns the name of a flag's environment variable.
func Variable(flagName string) string {
	return "UNDERSTUDY_" + strings.ToUpper(strings.ReplaceAll(flagName, "-", "_"))
}

// FromEnvironment sets each flag whose environment variable is not empty.
func FromEnvironment(flags *flag.FlagSet) (errs error) {
	flags.VisitAll(func(f *flag.Flag) {
		if value := os.Getenv(Variable(f.Name)); value != "" {
			if err := f.Value.Set(value); err != nil {
				errs = errors.Join(errs, fmt.Errorf("%s=%s: %w", Variable(f.Name), value, err))
			}
		}
	})
	return errs
}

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
	Store            election.Store
	TLS              string
	Insecure         bool
}

// Declare declares the flags of c, with its current values as their defaults.
func (c *Common) Declare(f *flag.FlagSet) {
	f.BoolVar(&c.Dev, "dev", c.Dev,
		"development mode: plaintext on loopback, and the state is discarded when all replicas stop")
	f.StringVar(&c.Etcd, "etcd", c.Etcd, "comma-separated `host:port` list of etcd (with -dev: "+devEtcd+")")
	f.StringVar(&c.EtcdPrefix, "etcd-prefix", c.EtcdPrefix, "`prefix` of the keys in etcd (default /understudy/)")
	f.StringVar(&c.EtcdTLS, "etcd-tls", c.EtcdTLS,
		"`directory` with ca.crt for etcd, and optionally tls.crt and tls.key")
	f.StringVar(&c.EtcdUser, "etcd-user", c.EtcdUser, "`name` of the etcd user")
	f.StringVar(&c.EtcdPasswordFile, "etcd-password-file", c.EtcdPasswordFile, "`file` with the etcd user's password")
	f.BoolVar(&c.EtcdInsecure, "etcd-insecure", c.EtcdInsecure, "allow plaintext to an etcd on another host")
	f.StringVar(&c.Kubernetes, "kubernetes", c.Kubernetes, "use the Kubernetes API in this `namespace` instead of etcd")
	f.StringVar(&c.TLS, "tls", c.TLS, "`directory` with ca.crt, tls.crt and tls.key, which may be replaced at any time")
	f.BoolVar(&c.Insecure, "insecure", c.Insecure,
		"use plaintext instead of -tls; anyone who can connect can read and change the state")
}

const devEtcd = "127.0.0.1:2379"

// Problems collects the reasons to refuse a configuration.
type Problems []error

// AddIf adds a problem if found is true. The message has the form "cause; remedy".
func (p *Problems) AddIf(found bool, format string, args ...any) {
	if found {
		*p = append(*p, fmt.Errorf(format, args...))
	}
}

// Check returns what is unsafe or contradictory about c.
func (c Common) Check() (p Problems) {
	usesEtcd := c.Etcd != "" || c.Dev && c.Store == nil
	p.AddIf(!usesEtcd && c.Kubernetes == "" && c.Store == nil,
		"no store is configured; set -etcd or -kubernetes, or develop with understudyctl dev -- go run .")
	p.AddIf(c.Etcd != "" && c.Kubernetes != "" || c.Store != nil && c.Etcd+c.Kubernetes != "",
		"several stores are configured; set only one of -etcd, -kubernetes and Config.Store")
	p.AddIf(!usesEtcd && (c.EtcdPrefix+c.EtcdTLS+c.EtcdUser+c.EtcdPasswordFile != "" || c.EtcdInsecure),
		"the -etcd-* settings have no effect without -etcd; set it, or remove them")
	p.AddIf((c.EtcdUser == "") != (c.EtcdPasswordFile == ""),
		"only one of -etcd-user and -etcd-password-file is set; set both or neither")
	p.AddIf(c.EtcdTLS != "" && c.EtcdInsecure, "-etcd-insecure contradicts -etcd-tls; remove it")
	p.AddIf(c.TLS != "" && c.Insecure, "-insecure contradicts -tls; remove it")
	if c.Dev {
		p.AddIf(c.HasRemoteEtcd() || c.Kubernetes != "" || c.TLS != "",
			"-dev is for one machine, but -etcd, -kubernetes or -tls suggests a deployment; remove -dev")
		return p
	}
	p.AddIf(c.HasRemoteEtcd() && c.EtcdTLS == "" && !c.EtcdInsecure,
		"the connection to etcd has no TLS; set -etcd-tls, or -etcd-insecure if the network is trusted")
	p.AddIf(c.TLS == "" && !c.Insecure,
		"no certificates are configured; set -tls, or -insecure if the network is trusted")
	return p
}

// HasRemoteEtcd reports whether an endpoint of etcd is not a loopback address.
func (c Common) HasRemoteEtcd() bool {
	return c.Etcd != "" && slices.ContainsFunc(c.etcdHosts(), func(host string) bool { return !IsLoopback(host) })
}

func (c Common) etcdHosts() (hosts []string) {
	for endpoint := range strings.SplitSeq(cmp.Or(c.Etcd, devEtcd), ",") {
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
func IsLoopback(host string) bool { return host == "localhost" || net.ParseIP(host).IsLoopback() }

// A Location tells a replica or a client where to find a service's groups.
type Location struct {
	// Target is the part of the service's target that follows "scheme://".
	Target string
	// Store is nil for etcd, to which the library connects with the fields below.
	Store          election.Store
	TLS            *tls.Config
	User, Password string
}

// A Connector returns the store in a Kubernetes namespace.
type Connector func(namespace string) (election.Store, error)

// NewConnector adapts a function that returns a concrete store.
func NewConnector[S election.Store](connect func(namespace string) (S, error)) Connector {
	return func(namespace string) (election.Store, error) { return connect(namespace) }
}

var errNoKubernetes = errors.New("-kubernetes is set, but this program does not include the Kubernetes store; " +
	"pass the option WithKubernetes(kubernetes.Connect), from package election/kubernetes")

// Locate loads the credentials for the store. It sends nothing. kubernetes is nil if the program
// does not include that store.
func (c Common) Locate(service string, kubernetes Connector) (l Location, err error) {
	if err := election.ValidName(service); err != nil {
		return l, fmt.Errorf("service name: %w", err)
	}
	l = Location{Target: "/" + service, Store: c.Store, User: c.EtcdUser}
	if c.Kubernetes != "" {
		if kubernetes == nil {
			return l, errNoKubernetes
		}
		l.Store, err = kubernetes(c.Kubernetes)
		return l, err
	}
	if l.Store != nil {
		return l, err
	}
	l.Target = cmp.Or(c.Etcd, devEtcd) + l.Target
	if c.EtcdPrefix != "" {
		l.Target += "?prefix=" + c.EtcdPrefix
	}
	if c.EtcdTLS != "" {
		source, err := certs.Open(c.EtcdTLS, "")
		if err != nil {
			return l, fmt.Errorf("-etcd-tls: %w", err)
		}
		l.TLS = source.ClientConfig(c.etcdHosts())
	}
	if c.EtcdPasswordFile != "" {
		password, err := os.ReadFile(c.EtcdPasswordFile)
		if err != nil {
			return l, fmt.Errorf("-etcd-password-file: %w", err)
		}
		l.Password = strings.TrimRight(string(password), "\r\n")
	}
	return l, nil
}
