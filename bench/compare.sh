#!/usr/bin/env bash
# Runs the root module's benchmarks at another commit and in the working tree, and compares them.
# The arguments are the command that runs benchstat. Environment:
#   BASE       the commit to compare with (default HEAD)
#   COUNT      the number of rounds (default 6)
#   BENCH      a regular expression that selects benchmarks (default all)
#   BENCHTIME  the duration of each benchmark (default 200ms)
set -euo pipefail
cd "$(dirname "$0")/.."

base=${BASE:-HEAD} count=${COUNT:-6} pattern=${BENCH:-.} benchtime=${BENCHTIME:-200ms}
tmp=$(mktemp -d)
trap 'git worktree remove --force "$tmp/base" 2>/dev/null || true; rm -rf "$tmp"' EXIT
git worktree add --quiet --detach "$tmp/base" "$base"
for ((i = 1; i <= count; i++)); do # alternate, so that background load affects both equally
	echo "compare: round $i of $count" >&2
	go -C "$tmp/base" test -run '^$' -bench "$pattern" -benchtime "$benchtime" ./... >>"$tmp/before"
	go test -run '^$' -bench "$pattern" -benchtime "$benchtime" ./... >>"$tmp/after"
done
"$@" "before=$tmp/before" "after=$tmp/after"
