#!/usr/bin/env bash
# schollz/progressbar 3.19.1 starts a goroutine for a bar of unknown length. That goroutine reads
# the start time without the bar's lock, and the first Write sets it. A program that uses the bar
# from one goroutine therefore has a data race if its first bytes take more than 100 ms to arrive.
# A spinner interval of 0 avoids the goroutine.
#
# Output seen:
#   100ms: 1 race in IsStarted
#   0s: 0 race in IsStarted
set -euo pipefail
dir=$(mktemp -d)
trap 'rm -rf "$dir"' EXIT
cd "$dir"
cat >main.go <<'END'
package main

import (
	"io"
	"os"
	"time"

	"github.com/schollz/progressbar/v3"
)

func main() {
	opts := []progressbar.Option{progressbar.OptionSetWriter(io.Discard)}
	if os.Args[1] == "0s" { // otherwise the default, 100 ms
		opts = append(opts, progressbar.OptionSetSpinnerChangeInterval(0))
	}
	bar := progressbar.NewOptions64(-1, opts...)
	time.Sleep(450 * time.Millisecond)
	bar.Write([]byte("data"))
	bar.Close()
}
END
go mod init example 2>/dev/null
go mod edit -require github.com/schollz/progressbar/v3@v3.19.1
CGO_ENABLED=1 go build -race -mod=mod -o bar . 2>/dev/null
for interval in 100ms 0s; do
	GORACE="exitcode=0 halt_on_error=1" ./bar $interval 2>report
	echo "$interval: $(grep -c 'IsStarted()' report) race in IsStarted"
done | tee output
diff output - <<'END'
100ms: 1 race in IsStarted
0s: 0 race in IsStarted
END
