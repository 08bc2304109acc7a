// Package stock runs the Node and Python clients of examples/ against a group of real processes,
// for the suite clients and the benchmark pause.
//
// install.sh copies the clients to a directory, beside two drivers. A driver only executes the
// commands of a [Client], so all timing and checking happens outside the code under test:
//
//	g, err := stock.NewGroup(config)
//	defer g.Stop()
//	err = g.Start(0, 1, 2)
//	c, err := g.StartClient(stock.Node)
//	err = c.Connect(ctx, g.Addrs(), 0)
//	load := g.StartLoad(ctx, stock.LoadConfig{Subscribers: 1}, c)
//	g.Replica(0).KillAndWait()
//	writes, err := load.Finish(ctx, 1)
package stock

import _ "embed"

// ServiceConfig is the gRPC service config of the clients with round robin.
//
//go:embed clients/service-config.json
var ServiceConfig string
