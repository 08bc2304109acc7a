// Package etcdnode embeds an etcd server for demos, benchmarks and end-to-end tests. It is outside
// the library's module, so that users do not inherit the server's dependencies.
//
//	n, err := etcdnode.Start(ctx, etcdnode.Config{})
//	defer n.Stop()
//	target := "etcd://" + n.Addr + "/group"
package etcdnode

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"net/url"
	"os"
	"time"

	"go.etcd.io/etcd/client/pkg/v3/transport"
	"go.etcd.io/etcd/server/v3/embed"
	"go.uber.org/zap"
)

// Config configures a node. Other settings keep etcd's defaults unless Change overrides them.
type Config struct {
	Listen string              // client host:port; defaults to a free loopback port
	Peers  string              // peer host:port; defaults to a free loopback port
	TLS    transport.TLSInfo   // if it has a certificate, clients must use TLS
	Dir    string              // data directory; defaults to a temporary one that Stop removes
	Change func(*embed.Config) // optional hook to adjust the etcd configuration
}

const anyPort = "127.0.0.1:0"

// A Node is a running etcd server, either standalone or part of a cluster.
type Node struct {
	Addr   string // host:port that it serves clients on
	Server *embed.Etcd
	dir    string // temporary data directory, if any
}

// Start starts a node with logging disabled, and waits until it is ready or ctx is done.
func Start(ctx context.Context, c Config) (*Node, error) {
	n := &Node{}
	if c.Dir == "" {
		var err error
		if n.dir, err = os.MkdirTemp("", "etcd-"); err != nil {
			return nil, err
		}
		c.Dir = n.dir
	}
	cfg := embed.NewConfig()
	cfg.Dir = c.Dir
	cfg.ZapLoggerBuilder = embed.NewZapLoggerBuilder(zap.NewNop())
	clients := url.URL{Scheme: "http", Host: cmp.Or(c.Listen, anyPort)}
	if c.TLS.CertFile != "" {
		clients.Scheme = "https"
		cfg.ClientTLSInfo = c.TLS
	}
	peers := url.URL{Scheme: "http", Host: cmp.Or(c.Peers, anyPort)}
	cfg.ListenClientUrls = []url.URL{clients}
	cfg.AdvertiseClientUrls = []url.URL{clients}
	cfg.ListenPeerUrls = []url.URL{peers}
	cfg.AdvertisePeerUrls = []url.URL{peers}
	cfg.InitialCluster = cfg.InitialClusterFromName(cfg.Name)
	if c.Change != nil {
		c.Change(cfg)
	}

	var err error
	if n.Server, err = embed.StartEtcd(cfg); err != nil {
		return nil, errors.Join(fmt.Errorf("embedded etcd: %w", err), os.RemoveAll(n.dir))
	}
	n.Addr = n.Server.Clients[0].Addr().String()
	select {
	case <-n.Server.Server.ReadyNotify():
		return n, nil
	case err = <-n.Server.Err():
	case <-n.Server.Server.StopNotify():
		err = errors.New("server stopped")
	case <-ctx.Done():
		err = context.Cause(ctx)
	}
	return nil, errors.Join(fmt.Errorf("embedded etcd: not ready: %w", err), n.Stop())
}

// Stop shuts the node down and removes its data directory if that is temporary.
func (n *Node) Stop() error {
	closed := make(chan struct{})
	go func() {
		n.Server.Close()
		close(closed)
	}()
	select {
	case <-closed:
	case <-time.After(5 * time.Second): // Close blocks while clients have open streams
	}
	if n.dir == "" {
		return nil
	}
	return os.RemoveAll(n.dir)
}
