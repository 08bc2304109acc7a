# Suite: Checks proto/ for changes that break wire compatibility. make lint includes it.
# Duration: seconds
# Needs: git
#
# The baseline is the first of these that exists: BREAKING_AGAINST, the commit at which HEAD
# branched from main, the latest release, the parent of HEAD. The check is skipped if a commit after
# the baseline has the trailer "Breaks-Wire: reason".

skip() {
	echo "breaking: skipped: $1"
	exit 0
}

commit() { git rev-parse --quiet --verify "$1^{commit}"; }

base() {
	if [ -n "${BREAKING_AGAINST:-}" ]; then
		commit "$BREAKING_AGAINST" || {
			echo "breaking: no such commit: $BREAKING_AGAINST" >&2
			return 1
		}
		return
	fi
	local head ref
	head=$(commit HEAD) || return 0
	for ref in main origin/main; do
		if ref=$(git merge-base "$ref" "$head" 2>/dev/null) && [ "$ref" != "$head" ]; then
			echo "$ref"
			return
		fi
	done
	ref=$(git describe --tags --abbrev=0 --match 'v*' "$head~1" 2>/dev/null) || ref="$head~1"
	commit "$ref" || true
}

[ -n "$(find proto -name '*.proto' 2>/dev/null)" ] || skip "no .proto files"
against=$(base)
[ -n "$against" ] || skip "HEAD has no parent"
old=$(mktemp -d)
trap 'rm -rf "$old"' EXIT
[ -n "$(git ls-tree -r --name-only "$against" proto | grep '\.proto$' || true)" ] ||
	skip "no .proto in $(git rev-parse --short "$against")"
waiver=$(git log -1 --format='%h %(trailers:key=Breaks-Wire,separator=%x2C)' --grep '^Breaks-Wire: ' "$against..HEAD")
[ -z "$waiver" ] || skip "$waiver"
# Use a copy, because buf's git input does not work in linked worktrees.
git archive "$against" proto | tar -x -C "$old"
cp buf.yaml "$old"
$BUF breaking --against "$old" || {
	echo "breaking: compared with $(git log -1 --format='%h (%s)' "$against")." \
		"If the break is intended, end the commit message with: Breaks-Wire: reason" >&2
	exit 1
}
