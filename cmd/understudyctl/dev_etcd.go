//go:build !noetcd

package main

import (
	"context"
	"errors"
	"net/url"
	"strings"

	"go.etcd.io/etcd/server/v3/embed"
	"go.uber.org/zap"
)

func init() { startEtcd = startEmbeddedEtcd }

func startEmbeddedEtcd(ctx context.Context, addr, dir string) (endpoint string, stop func(), err error) {
	config := embed.NewConfig()
	config.Dir = dir
	config.UnsafeNoFsync = true
	config.AutoCompactionRetention = "1h"
	config.EnableGRPCGateway = false // any web page could post to it
	config.ZapLoggerBuilder = embed.NewZapLoggerBuilder(zap.NewNop())
	config.ListenClientUrls = []url.URL{{Scheme: "http", Host: strings.ToLower(addr)}} // etcd refuses LOCALHOST
	config.AdvertiseClientUrls = config.ListenClientUrls
	config.ListenPeerUrls = nil // a single member has no peers
	server, err := embed.StartEtcd(config)
	if err != nil {
		return "", nil, err
	}
	// Close would wait several seconds for the clients' watches, and the process exits next.
	stop = server.Server.HardStop
	select {
	case <-server.Server.ReadyNotify():
		return server.Clients[0].Addr().String(), stop, nil
	case <-server.Server.StopNotify():
		return "", nil, errors.New("the server stopped")
	case <-ctx.Done():
		stop()
		return "", nil, context.Cause(ctx)
	}
}
