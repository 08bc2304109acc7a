#!/usr/bin/env bash
# Pebble 2.1.7 allocates memtables and blocks with calloc. With glibc 2.36 and large values, the C
# heap grows to several times what Pebble has allocated, outside GOMEMLIMIT and Pebble's own limits:
# glibc raises its mmap threshold, and then keeps freed buffers in the arena of each thread.
#
# Output seen:
#   default: 29 MiB held, 10 MiB allocated
#   pinned: 11 MiB held, 10 MiB allocated
set -euo pipefail
dir=$(mktemp -d)
trap 'rm -rf "$dir"' EXIT
cd "$dir"
cat >main.go <<'END'
package main

// #include <malloc.h>
// static size_t held() { struct mallinfo2 m = mallinfo2(); return m.arena + m.hblkhd; }
// static size_t used() { struct mallinfo2 m = mallinfo2(); return m.uordblks + m.hblkhd; }
import "C"

import (
	"fmt"
	"os"

	"github.com/cockroachdb/pebble/v2"
)

func check(err error) {
	if err != nil {
		panic(err)
	}
}

func main() {
	opts := &pebble.Options{CacheSize: 1 << 20, MemTableSize: 2 << 20}
	opts.ApplyCompressionSettings(func() pebble.DBCompressionSettings { return pebble.DBCompressionNone })
	db, err := pebble.Open(os.Args[1], opts)
	check(err)
	var held, used C.size_t
	for i := range 300 {
		check(db.Set(fmt.Append(nil, i%50), make([]byte, 900<<10), pebble.Sync))
		held, used = max(held, C.held()), max(used, C.used())
	}
	fmt.Printf("%s: %d MiB held, %d MiB allocated\n", os.Args[1], held>>20, used>>20)
}
END
go mod init example 2>/dev/null
go mod edit -require github.com/cockroachdb/pebble/v2@v2.1.7
CGO_ENABLED=1 go build -mod=mod -o heap . 2>/dev/null
export GOMAXPROCS=16
{
  ./heap default
  MALLOC_MMAP_THRESHOLD_=131072 ./heap pinned
} 2>/dev/null | tee output
awk '{ held[NR] = $2 } END { exit !(NR == 2 && 2 * held[1] > 3 * held[2]) }' output
