// This program runs one replica of the service. Try it with -dev; -help lists its settings.
package main

//go:generate go run github.com/bufbuild/buf/cmd/buf@v1.75.0 generate

import (
	"github.com/understudy-rpc/understudy/replica"
	"github.com/understudy-rpc/understudy/server"
)

func main() {
	server.Main("{{.Service}}", replica.Tables(declarations...), register)
}
