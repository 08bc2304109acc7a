# Suite: Updates the API listing after an intended change. make generate includes it.
# Duration: seconds
# Needs: Go

go -C test test -count=1 -run '^TestAPIListingIsCurrent$' ./arch -update
