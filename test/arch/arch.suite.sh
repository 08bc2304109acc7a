# Suite: Checks the imports, the API listing and the documentation.
# Duration: seconds
# Needs: Go

go -C test test -count=1 ./arch
