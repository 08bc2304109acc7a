# Suite: Checks proto/ for changes that break wire compatibility. make lint includes it.
# Duration: seconds
# Needs: git
#
# The baseline is the first of these that exists: BREAKING_AGAINST, the commit at which HEAD
# branched from main, the latest release, the parent of HEAD. It counts only if it follows the commit
# that froze the formats, which is always a baseline too.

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

# compare checks proto/ against the commit $1.
compare() {
	local old
	old=$(mktemp -d "$SCRATCH/XXXXXX")
	# Use a copy, because buf's git input does not work in linked worktrees.
	git archive "$1" proto | tar -x -C "$old"
	cp buf.yaml "$old"
	$BUF breaking --against "$old" || {
		echo "breaking: compared with $(git log -1 --format='%h (%s)' "$1")." \
			"For an intended change, see docs/reference/compatibility.md" >&2
		exit 1
	}
}

against=$(base)
if ! frozen=$(tools/frozen.sh 2); then
	# The golden files still protect a shallow clone or a source archive.
	echo "breaking: skipped: the history lacks the commit that froze the formats"
	exit 0
fi
compare "$frozen"
if [ -n "$against" ] && git merge-base --is-ancestor "$frozen" "$against"; then
	compare "$against"
fi
