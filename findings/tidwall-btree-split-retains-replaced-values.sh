#!/usr/bin/env bash
# When tidwall/btree 1.8.2 splits a node of a Map, both halves keep using its array. Once the right
# half has grown into a new array, the left one still keeps the right one's former items reachable.
# After ascending insertions, the garbage collector therefore cannot free replaced values.
#
# Output seen:
#   1600 nil values keep 93 of 100 MiB
set -euo pipefail
dir=$(mktemp -d)
trap 'rm -rf "$dir"' EXIT
cd "$dir"
cat >main.go <<'END'
package main

import (
	"fmt"
	"os"
	"runtime"

	"github.com/tidwall/btree"
)

func main() {
	var m btree.Map[int, []byte]
	for i := range 1600 {
		m.Set(i, make([]byte, 64<<10))
	}
	for i := range 1600 {
		m.Set(i, nil)
	}

	var stats runtime.MemStats
	runtime.GC()
	runtime.ReadMemStats(&stats)
	fmt.Printf("%d nil values keep %d of 100 MiB\n", m.Len(), stats.HeapAlloc>>20)
	runtime.KeepAlive(&m)
	if stats.HeapAlloc < 50<<20 {
		os.Exit(1)
	}
}
END
go mod init example 2>/dev/null
go mod edit -require github.com/tidwall/btree@v1.8.2
go build -mod=mod -o program . 2>/dev/null
./program
