# Suite: Runs the contract tests of the archive's stores against a directory, SeaweedFS and Garage.
# Duration: 1 minute
# Needs: Linux, micromamba
# Runs: weekly

go -C journal/archive test -c -o "$SCRATCH/contract" ./s3
echo directory
"$SCRATCH/contract" -test.run Contract
go -C test run ./compat/buckets "$SCRATCH/contract" -test.run Contract -test.timeout 5m -bucket s3://archive
