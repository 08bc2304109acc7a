#!/usr/bin/env bash
# Usage: run.sh PATTERN
# Builds understudyctl, and runs the tests in this directory that match PATTERN with SHARDS shards.
set -euo pipefail
cd "$(dirname "$0")"
bin=$(mktemp -d)
trap 'rm -rf "$bin"' EXIT

go -C ../../../cmd/understudyctl build -tags noetcd -o "$bin/understudyctl" .
go test -c -o "$bin/shards.test" .
"$bin/shards.test" -test.run "$1" -understudyctl "$bin/understudyctl" ${SHARDS:+-shards "$SHARDS"}
