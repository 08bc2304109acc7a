# Suite: Tests the disk journal against every power failure, I/O error and bit flip.
# Duration: 1 minute
# Needs: Go
# Runs: weekly

UNDERSTUDY_EVERY=1 go -C journal/disk test -timeout 60m -v -run 'PowerLoss|FailedOperation|Fails|Flipped' .
