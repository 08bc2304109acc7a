#!/usr/bin/env bash
# Prints the revisions of earlier builds.
#
#	tools/frozen.sh            the one with which this tree must be able to share a group: the latest
#	                           release that differs from it, or else the last frozen protocol's
#	tools/frozen.sh protocols  a line "PROTOCOL COMMIT" for each protocol before this tree's newest
set -euo pipefail
cd "$(dirname "$0")/.."

fail() {
	echo "frozen: no baseline: $1" >&2
	exit 1
}

[ -e .git ] || fail "this directory is not a git checkout"
[ "$(git rev-parse --is-shallow-repository)" = false ] || fail "the clone is shallow; run git fetch --unshallow"

# The commit at which each protocol was frozen. Add a line when you introduce the next one.
frozen="2 bf2a350f597164334082c21f7a2bd64d60358341
3 c4590b341f538cc8fc24ce43686833875a4a3f06
4 1d6efb8e00284740580ce96131bacb3dd1ad9ac8"

while read -r _ commit; do
	git rev-parse --quiet --verify "$commit^{commit}" >/dev/null || fail "the commit $commit is missing; run git fetch"
done <<<"$frozen"
if [ "${1:-}" = protocols ]; then
	echo "$frozen"
	exit
fi

# The changelog names the releases, so that a clone without tags cannot select an older baseline.
for tag in $(sed -n 's/^## \(v[0-9][^ ]*\).*/\1/p' CHANGELOG.md); do
	git rev-parse --quiet --verify "refs/tags/$tag" >/dev/null || fail "the tag $tag is missing; run git fetch --tags"
	if ! git diff --quiet "$tag" --; then
		echo "$tag"
		exit
	fi
done

echo "${frozen##* }"
