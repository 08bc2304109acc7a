package main

import (
	"context"
	"fmt"
	"net"
	"strings"
	"time"

	clientv3 "go.etcd.io/etcd/client/v3"
	"go.uber.org/zap"
	"google.golang.org/grpc"
	"google.golang.org/grpc/credentials/insecure"

	"github.com/understudy-rpc/understudy/election"
	"github.com/understudy-rpc/understudy/interceptor"
	"github.com/understudy-rpc/understudy/transport"
)

type dialer func(ctx context.Context, addr string) (net.Conn, error)

func dialTCP(ctx context.Context, addr string) (net.Conn, error) {
	return new(net.Dialer).DialContext(ctx, "tcp", addr)
}

// via dials everything through a relay, which is told where to in the first line; "" is no relay.
func via(relay string) dialer {
	if relay == "" {
		return dialTCP
	}
	return func(ctx context.Context, addr string) (net.Conn, error) {
		conn, err := dialTCP(ctx, relay)
		if err != nil {
			return nil, err
		}
		if _, err := fmt.Fprintln(conn, addr); err != nil {
			conn.Close()
			return nil, err
		}
		return conn, nil
	}
}

// connect is a stock client of a group. Replicas are dialled by dial, and etcd through the relay.
func connect(etcd, group, relay string, dial dialer, own ...transport.Option) (*grpc.ClientConn, error) {
	if relay != "" {
		client, err := via(relay).etcd(strings.Split(etcd, ",")) // open until the process ends
		if err != nil {
			return nil, err
		}
		own = append(own, transport.WithStore(election.NewEtcd(client, group)))
	}
	return grpc.NewClient("replicated://"+etcd+"/"+group, append(interceptor.DialOptions(own...),
		grpc.WithTransportCredentials(insecure.NewCredentials()), grpc.WithContextDialer(dial))...)
}

// etcd is election.Dial but for how it dials.
func (d dialer) etcd(endpoints []string) (*clientv3.Client, error) {
	return clientv3.New(clientv3.Config{
		Endpoints:            endpoints,
		DialTimeout:          time.Second,
		DialKeepAliveTime:    10 * time.Second,
		DialKeepAliveTimeout: 3 * time.Second,
		Logger:               zap.NewNop(),
		DialOptions:          []grpc.DialOption{grpc.WithIdleTimeout(0), grpc.WithContextDialer(d)},
	})
}
