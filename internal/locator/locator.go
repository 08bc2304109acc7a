// Package locator describes where a group is registered in etcd, for clients and replicas.
package locator

import (
	"crypto/tls"
	"fmt"
	"net"
	"strings"

	"github.com/understudy-rpc/understudy/election"
)

// Credentials authenticate a connection to etcd. The zero value is plaintext without a user.
type Credentials struct {
	TLS                *tls.Config
	Username, Password string
}

// A Target names a group and its etcd cluster.
type Target struct {
	Endpoints []string // host:port; may be empty
	Group     string
	Prefix    string // of the etcd keys; empty for election.DefaultPrefix
}

// Parse parses a target of the form scheme://host:port[,host:port]/group[?prefix=/path/].
func Parse(scheme, text string) (Target, error) {
	const form = "://host:port[,host:port]/group"
	rest, ok := strings.CutPrefix(text, scheme+"://")
	if !ok {
		return Target{}, fmt.Errorf("target %q is not of the form %s", text, scheme+form)
	}
	rest, query, hasQuery := strings.Cut(rest, "?")
	hosts, group, _ := strings.Cut(rest, "/")
	if err := election.ValidName(group); err != nil {
		return Target{}, fmt.Errorf("target %q names no group: %w; use %s", text, err, scheme+form)
	}
	t := Target{Group: group}
	if hasQuery {
		prefix, ok := strings.CutPrefix(query, "prefix=")
		if !ok {
			return Target{}, fmt.Errorf("target %q: the only parameter is ?prefix=/path/", text)
		}
		if err := election.ValidPrefix(prefix); err != nil {
			return Target{}, fmt.Errorf("target %q: %w", text, err)
		}
		if prefix != election.DefaultPrefix {
			t.Prefix = prefix
		}
	}
	if hosts != "" {
		t.Endpoints = strings.Split(hosts, ",")
	}
	for _, e := range t.Endpoints {
		if _, port, err := net.SplitHostPort(e); err != nil || port == "" {
			return Target{}, fmt.Errorf("target %q: %q is not host:port", text, e)
		}
	}
	return t, nil
}
