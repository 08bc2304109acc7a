#!/usr/bin/env bash
# Rewrites the pages in the current directory for a release, so that users install that version.
# tools/release.sh calls it. Usage: release-docs.sh MODULE VERSION
#
# It accepts the pages from before the first release, and those of an earlier release.
set -euo pipefail

module=$1
version=$2

# rewrite edits the file $1 with the arguments of sed that follow it.
rewrite() {
	local file=$1 text
	shift
	text=$(sed -E "$@" "$file")
	printf '%s\n' "$text" >"$file"
}

# require fails unless a line of the file $1 matches $2. It keeps a reworded page from being
# released with its old instructions.
require() {
	if ! grep -Eq "$2" "$1"; then
		echo "release: $1 has no line that matches $2; see tools/release-docs.sh" >&2
		exit 1
	fi
}

find README.md docs -name '*.md' | while read -r page; do
	# Before the first release, the pages install from a checkout.
	# shellcheck disable=SC2016 # the backquotes are Markdown
	rewrite "$page" \
		-e '/^<!-- begin unreleased -->$/,/^<!-- end unreleased -->$/d' \
		-e 's#(`go -C cmd/[a-z]+ install \.`) in a checkout#\1#' \
		-e "s#go -C (cmd/[a-z]+) install \\.#go install $module/\\1@$version#" \
		-e 's#\[a `replace` block\]\([a-z/.]+\#from-a-checkout\)#`go get '"$module@$version"'`#' \
		-e "s#(${module}[a-z/]*[@ ])v[0-9]+\\.[0-9]+\\.[0-9]+(-[0-9A-Za-z.-]+)?#\\1$version#g"
done
for page in README.md docs/quickstart.md; do
	require "$page" "go install $module/cmd/understudyctl@$version"
	require "$page" "go get $module@$version"
done

status='^\*\*Status: [^*]*\*\*'
require README.md "$status"
rewrite README.md "s/$status/**Status: $version.**/"

require CHANGELOG.md '^## Unreleased$'
rewrite CHANGELOG.md "s/^## Unreleased\$/&\\
\\
## $version ($(date -u +%F))/"
