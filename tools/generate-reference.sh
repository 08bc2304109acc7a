#!/usr/bin/env bash
# Usage: generate-reference.sh [-generate]
# Checks the generated sections of docs/reference, or with -generate rewrites them.
set -euo pipefail
cd "$(dirname "$0")/.."

# These run in turn, because two of them write to one page.
for dir in server understudyotel cmd/understudyctl test/sim/differential; do
	go -C "$dir" test -count=1 -vet=off -run '^TestReference$' . "$@"
done
