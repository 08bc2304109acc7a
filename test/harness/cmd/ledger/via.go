package main

import (
	"strings"
	"time"

	clientv3 "go.etcd.io/etcd/client/v3"
	"go.uber.org/zap"
	"google.golang.org/grpc"
	"google.golang.org/grpc/credentials/insecure"

	"github.com/understudy-rpc/understudy/election"
	"github.com/understudy-rpc/understudy/interceptor"
	"github.com/understudy-rpc/understudy/internal/testutil/netfault"
	"github.com/understudy-rpc/understudy/transport"
)

// connect returns a connection to a group. It reaches replicas with dial, and etcd through relay if
// that is set.
func connect(etcd, group, relay string, dial netfault.Dialer, own ...transport.Option) (*grpc.ClientConn, error) {
	if relay != "" {
		client, err := dialEtcd(relay, strings.Split(etcd, ",")) // open until the process ends
		if err != nil {
			return nil, err
		}
		own = append(own, transport.WithStore(election.NewEtcdStore(client)))
	}
	return grpc.NewClient("replicated://"+etcd+"/"+group, append(interceptor.DialOptions(own...),
		grpc.WithTransportCredentials(insecure.NewCredentials()), grpc.WithContextDialer(dial))...)
}

// dialEtcd is like election.Dial, but connects through a relay.
func dialEtcd(relay string, endpoints []string) (*clientv3.Client, error) {
	return clientv3.New(clientv3.Config{
		Endpoints:            endpoints,
		DialTimeout:          time.Second,
		DialKeepAliveTime:    10 * time.Second,
		DialKeepAliveTimeout: 3 * time.Second,
		Logger:               zap.NewNop(),
		DialOptions:          []grpc.DialOption{grpc.WithIdleTimeout(0), grpc.WithContextDialer(netfault.Via(relay))},
	})
}
