# Suite: Runs the CPU-bound tests, the examples and the benchmarks' tests with the race detector.
# Duration: 2 hours
# Needs: a C compiler
# Runs: weekly

# These tests have deadlines in real time. With the race detector, one package can saturate two
# cores, so the packages run one at a time. Do not run them beside CPU-bound work.
for module in bench examples test/compat/etcdapi test/system/examples; do
	(cd $module && $RACETEST -p 1 ./...)
done

# This includes the tests that .ci/run exempts from the detector.
make test RACE=-race

UNDERSTUDY_LOAD=crowded $RACETEST -timeout 60m ./replica

cd test
$RACETEST ./model/... ./arch/...

# Each core runs a process of its own. The detector does not need parallel execution to find a race.
sim_test="$RACETEST -timeout 60m -cpu 1 -parallel 1"
others=$(go list ./sim/... | grep -v '/scenario$')
$sim_test $others

# The scenarios take hours on one core, so each core tests batches of them.
$RACETEST -list '^Test' ./sim/scenario |
	grep '^Test' |
	xargs -n 30 |
	sed 's/ /|/g; s/.*/-run=^(&)$/' |
	xargs -n 1 -P "$(getconf _NPROCESSORS_ONLN)" $sim_test ./sim/scenario
