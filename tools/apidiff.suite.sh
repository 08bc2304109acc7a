# Suite: Checks the Go API for incompatible changes, with apidiff. make lint includes it.
# Duration: 1 minute
# Needs: git
#
# The baseline is the latest release, or the latest commit after it with the trailer
# "Freezes-API: reason". Before the first release only that trailer counts; unlike a hash, it
# survives a rebase. API_AGAINST overrides the baseline.

# The table in this page is the only list of the names that may change.
page=docs/reference/api.md

# baseline prints the revision with which the working tree must be compatible, if there is one.
baseline() {
	local release frozen
	release=$(git describe --tags --abbrev=0 --match 'v[0-9]*' 2>/dev/null) || release=
	frozen=$(git log -1 --format=%H --grep '^Freezes-API: ' "${release:+$release..}HEAD")
	echo "${frozen:-$release}"
}

# covered copies the lines of apidiff's report about covered names, for the module in directory $1.
covered() {
	awk -v dir="$1" -v root="$root" '
		# record stores whether each quoted name in a cell of the table is covered.
		function record(cell, isCovered,    parts, n, i) {
			n = split(cell, parts, "`")
			for (i = 2; i <= n; i += 2) covers[parts[i]] = isCovered
		}
		# nameOf returns the subject of a line of the report, as the table would spell it.
		function nameOf(line) {
			sub(/^- /, "", line)
			sub(/[:,] .*/, "", line)
			gsub(/[(*)]|\[[^]]*\]/, "", line)
			if (sub("^package " root "/", "", line) || sub("^" root "/", "", line)) return line
			if (sub(/^\.\//, "", line)) return (dir == "." ? "" : dir "/") line
			return (dir == "." ? "understudy" : dir) "." line
		}
		# isCovered applies the longest entry that matches name.
		function isCovered(name) {
			while (!(name in covers)) {
				if (!sub(/\.[^.]*$/, "", name)) return 1
				if ((name ".*") in covers) return covers[name ".*"]
			}
			return covers[name]
		}
		NR == FNR {
			if (/^\| `/) {
				split($0, cells, "|")
				record(cells[2], 0)
				record(cells[3], 1)
			}
			next
		}
		isCovered(nameOf($0)) { print }
	' "$page" -
}

against=${API_AGAINST:-$(baseline)}
if [ -z "$against" ]; then
	echo "apidiff: skipped: the history has no release and no commit with Freezes-API; is the clone shallow?"
	exit 0
fi
root=$(go list -m)
apidiff=$(go -C tools tool -modfile=apidiff.mod -n apidiff)
old=$SCRATCH/old
mkdir "$old"
git archive "$against" | tar -x -C "$old"

failed=0
for dir in $PUBLIC_MODULES; do
	# Commands have no API, and a new module has no baseline.
	[[ $dir != cmd/* && -f $old/$dir/go.mod ]] || continue
	module=$(go -C "$dir" list -m)
	# apidiff needs only the types of the baseline, so it is compiled without optimizations.
	(cd "$old/$dir" && GOFLAGS="$(go env GOFLAGS) -gcflags=$root/...=-N" "$apidiff" -m -w "$SCRATCH/api" "$module")
	if ! report=$(cd "$dir" && "$apidiff" -m -incompatible "$SCRATCH/api" "$module" 2>"$SCRATCH/errors"); then
		cat "$SCRATCH/errors" >&2
		exit 1
	fi
	breaks=$(printf '%s' "$report" | covered "$dir")
	if [ -n "$breaks" ]; then
		printf 'apidiff: incompatible changes in %s:\n%s\n' "$module" "$breaks" >&2
		failed=1
	fi
done
subject=$(git log -1 --format='%h (%s)' "$against")
if [ "$failed" = 1 ]; then
	echo "apidiff: compared with $subject. Restore the API, or see CONTRIBUTING.md for an intended break." >&2
	exit 1
fi
echo "apidiff: compatible with $subject"
