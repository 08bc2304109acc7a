// This program runs one replica of the service. Try it with -dev; -help lists its settings.
package main

import (
	"github.com/understudy-rpc/understudy/replica"
	"github.com/understudy-rpc/understudy/server"
)

func main() {
	server.Main("{{.Service}}", replica.Tables(declarations...), register, server.WithOrdinaryHandlers())
}
