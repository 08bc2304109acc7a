# Suite: Runs the suites sim and system, and tests package replica without load.
# Duration: 20 minutes
# Needs: a C compiler
# Runs: weekly

tools/suite.sh sim system
UNDERSTUDY_LOAD=quiet $GOTEST ./replica
