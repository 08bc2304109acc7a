#!/usr/bin/env bash
# Commits and tags a release of PUBLIC_MODULES. It does not push. Usage: make release VERSION=vX.Y.Z
#
# The modules share one version because they import the root module's internal packages.
# A release has two commits:
#   1. The first makes every module require the new version. It is added to the current branch and
#      carries the tags of the libraries, whose replace directives do not affect users.
#   2. The second removes the replace directives of understudyctl, because go install rejects them.
#      Only the command's tag refers to it, so the branch still builds against the working tree.
set -euo pipefail
cd "$(dirname "$0")/.."

fail() {
	echo "release: $1" >&2
	exit 1
}

# tag_of prints the release tag of the module in directory $1.
tag_of() {
	if [ "$1" = . ]; then echo "$version"; else echo "$1/$version"; fi
}

version=${1:-}
root=$(go list -m)
cli=cmd/understudyctl
number='(0|[1-9][0-9]*)'
label="($number|[0-9]*[A-Za-z-][0-9A-Za-z-]*)"
[[ $version =~ ^v[01]\.$number\.$number(-$label(\.$label)*)?$ ]] ||
	fail "invalid version '$version'; use VERSION=v0.Y.Z or v1.Y.Z, optionally with a suffix such as -rc.1"
[ -z "$(git status --porcelain)" ] || fail "the working tree has uncommitted changes; commit them first"
tags=()
for dir in $PUBLIC_MODULES; do
	tag=$(tag_of "$dir")
	[ -z "$(git tag --list "$tag")" ] || fail "tag $tag already exists; choose a new version"
	tags+=("$tag")
done

# Prepare both commits in a temporary worktree, so that a failure leaves the branch unchanged.
tree=$(mktemp -d)
trap 'git worktree remove --force "$tree"' EXIT
git worktree add --quiet --detach "$tree"

for dir in $PUBLIC_MODULES; do
	module=$(go -C "$dir" list -m)
	for file in $(git grep -lF "$module v" -- '*go.mod'); do
		go mod edit -require "$module@$version" "$tree/$file"
	done
done
git -C "$tree" commit --quiet --all --message "all: release $version"
library_commit=$(git -C "$tree" rev-parse HEAD)

for dir in $PUBLIC_MODULES; do
	go mod edit -dropreplace "$(go -C "$dir" list -m)" "$tree/$cli/go.mod"
done
git -C "$tree" commit --quiet --all --message "$cli: remove replace directives for $version"
cli_commit=$(git -C "$tree" rev-parse HEAD)

git merge --quiet --ff-only "$library_commit"
for tag in "${tags[@]}"; do
	commit=$library_commit
	[ "$tag" != "$cli/$version" ] || commit=$cli_commit
	git tag --annotate --message "$root $tag" "$tag" "$commit"
done
echo "release: tagged $version; to publish it, run: git push --atomic origin HEAD ${tags[*]}"
