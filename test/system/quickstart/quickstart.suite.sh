# Suite: Executes the steps of the quickstart page.
# Duration: 1 minute
# Needs: Go

go -C test test -count=1 ./system/quickstart
