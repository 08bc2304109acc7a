#!/usr/bin/env bash
# Publishes a release: pushes the branch and the tags to origin, and uploads the files to GitHub.
# It first makes the release, unless that has a tag. If a step fails, the command can be repeated.
# Usage: make publish VERSION=vX.Y.Z
set -euo pipefail
cd "$(dirname "$0")/.."

fail() {
	echo "publish: $1" >&2
	exit 1
}

version=${1:-}
gh auth status >/dev/null || fail "cannot use GitHub; install gh, and run gh auth login"
git rev-parse --quiet --verify "refs/tags/$version" >/dev/null || tools/release.sh "$version"
[ -f "dist/$version/checksums.txt" ] || fail "dist/$version is missing; run this where make release has built it"
git merge-base --is-ancestor "$version" HEAD || fail "the current branch does not contain $version; switch to main"

git push --atomic origin HEAD "refs/tags/$version" "refs/tags/*/$version"

prerelease=false
[[ $version != *-* ]] || prerelease=true
gh release create "$version" --verify-tag --prerelease="$prerelease" --title "$version" \
	--notes "CHANGELOG.md lists the changes, UPGRADING.md the upgrade steps, and docs/reference/compatibility.md the promises." \
	"dist/$version"/*
