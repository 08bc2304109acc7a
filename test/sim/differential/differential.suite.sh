# Suite: Compares the random calls of SCRIPTS (20000) fixed seeds with plain gRPC.
# Duration: 13 minutes
# Needs: Go
# Runs: weekly
#
# FIRST sets the first seed (1), and DIFFERENTIALFLAGS adds flags of the test.

export GOGC=${GOGC:-400}
first=${FIRST:-1}
eval "flags=(${DIFFERENTIALFLAGS:-})"

go -C test/sim/differential test -c -o "$SCRATCH/differential.test" .
echo "first seed: $first"
"$SCRATCH/differential.test" -test.timeout 0 -test.run '^TestScripts$' -first "$first" -scripts "${SCRIPTS:-20000}" \
	${flags[@]+"${flags[@]}"}
