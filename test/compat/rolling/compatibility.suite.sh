# Suite: Rolls a group under load from the previous release to this tree, and back.
# Duration: 3 minutes
# Needs: git, with all history and tags
# Runs: nightly
#
# Before the first release, the baseline is the commit that froze the formats. FROM selects another
# commit. The suite fails if there is no baseline.

if [ -z "${FROM:-}" ]; then
	FROM=$(tools/frozen.sh)
fi
if git diff --quiet "$FROM" --; then
	echo "compatibility: this tree equals $FROM, so there is no second build; set FROM to another commit" >&2
	exit 1
fi
echo "compatibility: building $(git log -1 --format='%h (%s)' "$FROM")"
mkdir "$SCRATCH/old"
git archive "$FROM" | tar -x -C "$SCRATCH/old"
go -C "$SCRATCH/old/test" build -o "$SCRATCH/ledger" ./harness/cmd/ledger

go -C test test -count=1 -timeout 30m -v ./compat/rolling -old "$SCRATCH/ledger" | tee "$SCRATCH/output"
grep -o 'calls=[0-9]* failed=0 lost=0 duplicated=0$' "$SCRATCH/output"
