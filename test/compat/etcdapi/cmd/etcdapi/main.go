// Command etcdapi runs one replica of the service in package etcdapi.
package main

import (
	"github.com/understudy-rpc/understudy/replica"
	"github.com/understudy-rpc/understudy/server"
	"github.com/understudy-rpc/understudy/test/compat/etcdapi"
)

func main() {
	server.Main("etcdapi", replica.Tables(etcdapi.Tables...), etcdapi.Register,
		server.WithReplicaOptions(etcdapi.Options...),
		server.WithStartHook(etcdapi.RegisterStatus))
}
