# Suite: Grows a service to 4 shards and shrinks it to 2, while primaries and the mover are killed. Loads files into one.
# Duration: 1 minute
# Needs: Go
# Runs: weekly

test/system/shards/run.sh 'TestProcedures|TestResize|TestLoad'
