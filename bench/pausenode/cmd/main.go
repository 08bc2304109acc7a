// Command cmd runs a replica or a client of the pause benchmark, which builds it for two revisions.
// Its first argument is pausenode.Name, as in the program bench.
package main

import (
	"log"
	"os"

	"github.com/understudy-rpc/understudy/bench/pausenode"
)

func main() {
	if len(os.Args) < 2 || os.Args[1] != pausenode.Name {
		log.Fatal("run make bench NAME=pause instead")
	}
	if err := pausenode.Main(os.Args[2:], os.Stdout, os.Stderr); err != nil {
		log.Fatal(err)
	}
}
