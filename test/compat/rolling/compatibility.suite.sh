# Suite: Rolls a group from the previous release to this tree and back, and opens that release's data.
# Duration: 10 minutes
# Needs: git, with all history and tags; micromamba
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

# A commit before the freeze, whose logs this tree replays differently; see the changelog's upgrade steps.
mkdir "$SCRATCH/unfrozen"
git archive 19db72a6ec7cda621a84f20c7dff8eb09b401cc3 | tar -x -C "$SCRATCH/unfrozen"

# link builds the program $2 of test/compat/upgrade with the library in $SCRATCH/$1.
link() {
	local library=github.com/understudy-rpc/understudy module
	cp test/go.mod "$SCRATCH/$1.mod"
	cp test/go.sum "$SCRATCH/$1.sum"
	for module in "" /journal/archive /journal/disk; do
		go mod edit -replace "$library$module=$SCRATCH/$1$module" "$SCRATCH/$1.mod"
	done
	go -C test build -modfile "$SCRATCH/$1.mod" -mod mod -o "$SCRATCH/bin/$1/" "./compat/upgrade/cmd/$2"
}
link old payouts
link unfrozen quotes
go -C test build -o "$SCRATCH/bin/new/" ./compat/upgrade/cmd/...
go -C "$SCRATCH/old/cmd/understudyctl" build -o "$SCRATCH/bin/old/" .
go -C cmd/understudyctl build -o "$SCRATCH/bin/new/" .

# These tests mostly wait for TTLs.
go -C test test -count=1 -timeout 30m -parallel 8 -v ./compat/upgrade -bin "$SCRATCH/bin"

go -C test test -count=1 -timeout 30m -v ./compat/rolling -old "$SCRATCH/ledger" | tee "$SCRATCH/output"
grep -o 'calls=[0-9]* failed=0 lost=0 duplicated=0$' "$SCRATCH/output"
