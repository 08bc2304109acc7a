# Suite: Runs the availability drills with real processes.
# Duration: 4 minutes
# Needs: Go
# Runs: weekly
#
# DRILLS="freeze reset" selects drills.

go -C test/system/drills test -count=1 -timeout 30m -parallel 4 -drills "${DRILLS:-all}"
