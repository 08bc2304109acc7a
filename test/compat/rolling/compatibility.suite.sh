# Suite: Rolls a group under load from the commit that froze the formats to this tree, and back.
# Duration: 3 minutes
# Needs: git, with all history
#
# FROM selects another commit. By default it is the one that froze the previous protocol, or the
# first protocol while there is no other, because a build works only with those two.

if [ -z "${FROM:-}" ]; then
	protocols=$(find test/sim/formats/testdata -maxdepth 1 -name 'protocol*' | wc -l)
	FROM=$(tools/frozen.sh $((protocols > 1 ? protocols : 2))) # the first one is protocol 2
fi
echo "compatibility: building $(git log -1 --format='%h (%s)' "$FROM")"
mkdir "$SCRATCH/old"
git archive "$FROM" | tar -x -C "$SCRATCH/old"
go -C "$SCRATCH/old/test" build -o "$SCRATCH/ledger" ./harness/cmd/ledger

go -C test test -count=1 -timeout 30m -v ./compat/rolling -old "$SCRATCH/ledger" | tee "$SCRATCH/output"
grep -o 'calls=[0-9]* failed=0 lost=0 duplicated=0$' "$SCRATCH/output"
