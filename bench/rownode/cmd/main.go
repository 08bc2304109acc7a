// Command cmd runs a replica or the client of the rows benchmark. Its first argument is
// rownode.Name, which lets a test binary substitute for it.
package main

import (
	"log"
	"os"

	"github.com/understudy-rpc/understudy/bench/rownode"
)

func main() {
	if len(os.Args) < 2 || os.Args[1] != rownode.Name {
		log.Fatal("run make bench NAME=rows instead")
	}
	if err := rownode.Main(os.Args[2:], os.Stdout, os.Stderr); err != nil {
		log.Fatal(err)
	}
}
