#!/usr/bin/env bash
# Restate's Go SDK 1.0.2 compiles its WebAssembly state machine in an init function. Every program
# that links the SDK pays for that before main, even one that only uses the HTTP client in package
# ingress and never runs a handler. Its README does not mention this cost.
#
# Output seen:
#   0.487 s of CPU in user mode
#   init allocated 20 MiB
set -euo pipefail
dir=$(mktemp -d)
trap 'rm -rf "$dir"' EXIT
cd "$dir"
cat >main.go <<'END'
package main

import "github.com/restatedev/sdk-go/ingress"

func main() { ingress.NewClient("http://127.0.0.1:8080") }
END
go mod init example 2>/dev/null
go mod edit -require github.com/restatedev/sdk-go@v1.0.2
go build -mod=mod -o client . 2>/dev/null
TIMEFORMAT='%U s of CPU in user mode'
time GODEBUG=inittrace=1 ./client 2>trace
awk '/sdk-go\/internal\/statemachine / { mib = $8 / 2^20; printf "init allocated %d MiB\n", mib }
  END { exit !(mib > 10) }' trace
