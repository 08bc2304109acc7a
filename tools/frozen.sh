#!/usr/bin/env bash
# Prints the revision with which this tree must be able to share a group: the latest release that
# differs from it. Without one, that is the commit at which protocol 2 and the other first formats
# were frozen.
set -euo pipefail
cd "$(dirname "$0")/.."

fail() {
	echo "frozen: no baseline: $1" >&2
	exit 1
}

[ -e .git ] || fail "this directory is not a git checkout"
[ "$(git rev-parse --is-shallow-repository)" = false ] || fail "the clone is shallow; run git fetch --unshallow"

# The changelog names the releases, so that a clone without tags cannot select an older baseline.
for tag in $(sed -n 's/^## \(v[0-9][^ ]*\).*/\1/p' CHANGELOG.md); do
	git rev-parse --quiet --verify "refs/tags/$tag" >/dev/null || fail "the tag $tag is missing; run git fetch --tags"
	if ! git diff --quiet "$tag" --; then
		echo "$tag"
		exit
	fi
done

frozen=bf2a350f597164334082c21f7a2bd64d60358341
git rev-parse --quiet --verify "$frozen^{commit}" >/dev/null || fail "the commit $frozen is missing; run git fetch"
echo "$frozen"
