#!/usr/bin/env bash
# Prints the commit that froze a protocol version: the last one that wrote its golden files. A hash
# in a file would not survive a rebase. Usage: tools/frozen.sh PROTOCOL
set -euo pipefail
cd "$(dirname "$0")/.."

file=test/sim/formats/testdata/protocol$1/wire.jsonl
commit=$(git log -1 --diff-filter=AM --format=%H -- "$file")
if [ -z "$commit" ]; then
	echo "frozen: no commit has added $file" >&2
	exit 1
fi
# The oldest commit of a shallow clone appears to add every file.
if ! git rev-parse --quiet --verify "$commit^" >/dev/null; then
	echo "frozen: the history is too shallow to show which commit froze protocol $1; run git fetch --unshallow" >&2
	exit 1
fi
echo "$commit"
