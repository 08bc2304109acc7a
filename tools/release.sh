#!/usr/bin/env bash
# Commits, builds and tags a release of PUBLIC_MODULES. It publishes nothing, and a failure leaves
# the branch and the tags unchanged. Usage: make release VERSION=vX.Y.Z
#
# It writes the commands' archives, the chart and their checksums to dist/VERSION. TARGETS replaces
# the targets in .goreleaser.yaml, as in TARGETS=linux_amd64. If it is empty, the release is only a
# trial: nothing is built, and tools/baseline does not move.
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

# rewrite replaces the pattern $2 with $3 in the file $1 of the release.
rewrite() {
	grep -q "$2" "$tree/$1" || fail "$1 has no line that matches $2"
	sed "s/$2/$3/" "$tree/$1" >"$tmp/rewritten"
	cat "$tmp/rewritten" >"$tree/$1"
}

# build builds the files of the release, and moves them to dist.
build() {
	local tools
	tools=$(tools/conda.sh goreleaser=2.11.2 kubernetes-helm=4.2.0)
	if [ -n "${TARGETS:-}" ]; then
		rewrite .goreleaser.yaml '&targets .*' "\\&targets [${TARGETS// /, }]"
	fi
	(cd "$tree" && PATH=$tools:$PATH VERSION=$version goreleaser release --snapshot --timeout 2h)
	mkdir -p "$dist"
	mv "$tree"/dist/*.tar.gz "$tree"/chart/*.tgz "$tree/dist/checksums.txt" "$dist"
}

# cleanup removes the temporary worktree. Unless the branch has the release, it also removes the
# tags and the files, none of which existed before.
cleanup() {
	if [ "$(git rev-parse HEAD)" != "${library_commit:-}" ]; then
		git tag --delete "${tags[@]}" >/dev/null 2>&1 || true # some or all were not created
		rm -rf "$dist"
	fi
	rm -rf "$tmp"
	git worktree prune
}

version=${1:-}
root=$(go list -m)
cli=cmd/understudyctl
dist=dist/$version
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
[ ! -e "$dist" ] || fail "$dist already exists; delete it"

# Prepare everything in a temporary worktree, so that a failure leaves the branch unchanged.
tmp=$(mktemp -d)
tree=$tmp/tree
trap cleanup EXIT
git worktree add --quiet --detach "$tree"

for dir in $PUBLIC_MODULES; do
	module=$(go -C "$dir" list -m)
	for file in $(git grep -lF "$module v" -- '*go.mod'); do
		go mod edit -require "$module@$version" "$tree/$file"
	done
done
rewrite charts/understudy/Chart.yaml '^version: .*' "version: ${version#v}"
(cd "$tree" && tools/release-docs.sh "$root" "$version")
if [ -n "${TARGETS-all}" ]; then
	# Later changes must keep what this release has added.
	(cd "$tree" && tools/suite.sh breaking apidiff freeze)
fi
git -C "$tree" commit --quiet --all --message "all: release $version"
library_commit=$(git -C "$tree" rev-parse HEAD)

if [ -n "${TARGETS-all}" ]; then
	build
fi

for dir in $PUBLIC_MODULES; do
	go mod edit -dropreplace "$(go -C "$dir" list -m)" "$tree/$cli/go.mod"
done
git -C "$tree" commit --quiet --message "$cli: remove replace directives for $version" "$cli/go.mod"
cli_commit=$(git -C "$tree" rev-parse HEAD)

for tag in "${tags[@]}"; do
	commit=$library_commit
	[ "$tag" != "$cli/$version" ] || commit=$cli_commit
	git tag --annotate --message "$root $tag" "$tag" "$commit"
done
git merge --quiet --ff-only "$library_commit" # last, because cleanup cannot undo it
echo "release: tagged $version, and published nothing; to publish it, run: make publish VERSION=$version"
