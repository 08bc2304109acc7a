#!/usr/bin/env bash
# Prints the revision with which this tree must be able to share a group: the latest release that
# differs from it. Without one, that is the commit that froze the formats by writing the golden
# files. A hash in a file would not survive a rebase.
set -euo pipefail
cd "$(dirname "$0")/.."

fail() {
	echo "frozen: no baseline: $1" >&2
	exit 1
}

[ -e .git ] || fail "this directory is not a git checkout"
# The oldest commit of a shallow clone appears to add every file.
[ "$(git rev-parse --is-shallow-repository)" = false ] || fail "the clone is shallow; run git fetch --unshallow"

# The changelog names the releases, so that a clone without tags cannot select an older baseline.
for tag in $(sed -n 's/^## \(v[0-9][^ ]*\).*/\1/p' CHANGELOG.md); do
	git rev-parse --quiet --verify "refs/tags/$tag" >/dev/null || fail "the tag $tag is missing; run git fetch --tags"
	if ! git diff --quiet "$tag" --; then
		echo "$tag"
		exit
	fi
done

file=test/sim/formats/testdata/protocol2/wire.jsonl
commit=$(git log -1 --diff-filter=AM --format=%H -- "$file")
[ -n "$commit" ] || fail "no commit has added $file"
echo "$commit"
