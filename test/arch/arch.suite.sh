# Suite: Checks the imports and the documentation.
# Duration: seconds
# Needs: Go

go -C test test -count=1 ./arch/...
