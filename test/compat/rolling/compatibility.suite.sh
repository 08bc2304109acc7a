# Suite: Rolls a group from the previous release to this tree and back, and opens the data of each earlier protocol.
# Duration: 20 minutes
# Needs: git, with all history and tags; micromamba
# Runs: nightly
#
# Before the first release, the baseline is the commit that froze the previous protocol. FROM selects
# another commit. The suite fails if there is no baseline.

if [ -z "${FROM:-}" ]; then
	FROM=$(tools/frozen.sh)
fi
if git diff --quiet "$FROM" --; then
	echo "compatibility: this tree equals $FROM, so there is no second build; set FROM to another commit" >&2
	exit 1
fi
echo "compatibility: building $(git log -1 --format='%h (%s)' "$FROM")"

# extract writes the commit $2 to $SCRATCH/$1.
extract() {
	mkdir "$SCRATCH/$1"
	git archive "$2" | tar -x -C "$SCRATCH/$1"
}

# link builds the program $2 of test/compat/upgrade with the library in $SCRATCH/$1, and the tags $3.
link() {
	local library=github.com/understudy-rpc/understudy module
	cp test/go.mod "$SCRATCH/$1.mod"
	cp test/go.sum "$SCRATCH/$1.sum"
	for module in "" /journal/archive /journal/disk; do
		go mod edit -replace "$library$module=$SCRATCH/$1$module" "$SCRATCH/$1.mod"
	done
	go -C test build -modfile "$SCRATCH/$1.mod" -mod mod -tags "$3" -o "$SCRATCH/bin/$1/" "./compat/upgrade/cmd/$2"
}

extract old "$FROM"
go -C "$SCRATCH/old/test" build -o "$SCRATCH/ledger" ./harness/cmd/ledger

# A commit before the freeze, whose logs this tree replays differently; see UPGRADING.md.
extract unfrozen 19db72a6ec7cda621a84f20c7dff8eb09b401cc3
link unfrozen quotes earlier

# An activation needs a build of an earlier protocol, which the previous release may not be.
protocols=$(tools/frozen.sh protocols)
while read -r protocol commit; do
	extract "protocol$protocol" "$commit"
	tags=
	if [ "$protocol" -lt 4 ]; then # it has no ordinary handlers
		tags=earlier
	fi
	link "protocol$protocol" payouts "$tags"
	go -C "$SCRATCH/protocol$protocol/cmd/understudyctl" build -o "$SCRATCH/bin/protocol$protocol/" .
done <<<"$protocols"
go -C test build -o "$SCRATCH/bin/new/" ./compat/upgrade/cmd/...
go -C cmd/understudyctl build -o "$SCRATCH/bin/new/" .

# These tests mostly wait for TTLs.
go -C test test -count=1 -timeout 40m -parallel 8 -v ./compat/upgrade -bin "$SCRATCH/bin"

go -C test test -count=1 -timeout 30m -v ./compat/rolling -old "$SCRATCH/ledger" | tee "$SCRATCH/output"
grep -o 'calls=[0-9]* failed=0 lost=0 duplicated=0$' "$SCRATCH/output"
