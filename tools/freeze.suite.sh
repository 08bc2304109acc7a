# Suite: Makes the current Go API and proto/ the baselines of the suites apidiff and breaking.
# Duration: seconds
# Needs: Go
# Runs: manual, because it writes files

go -C test build -o "$SCRATCH/" ./arch/apidiff
"$SCRATCH/apidiff" -w $PUBLIC_MODULES

# The copy has no comments, so that its diff shows only changes of the protocol.
for file in $(find proto -name '*.proto' | LC_ALL=C sort); do
	echo "-- $file --"
	sed -E -e 's#(^| +)//.*##' -e '/^$/d' "$file"
done >tools/baseline/proto.txt
echo "freeze: wrote tools/baseline"
