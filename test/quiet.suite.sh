# Suite: Tests package replica with a primary that is never busy.
# Duration: 2 minutes
# Needs: Go
# Runs: weekly
#
# In make test, the primary changes its mode about once per call. The suite race keeps it crowded.

UNDERSTUDY_LOAD=quiet $GOTEST ./replica
