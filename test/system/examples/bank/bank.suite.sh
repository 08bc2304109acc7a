# Suite: Deploys the bank example with TLS and an archive, kills both primaries for DURATION (30s), and audits it.
# Duration: 2 minutes
# Needs: Go
# Runs: weekly

go -C test/system/examples/bank test -vet=off -count=1 -timeout 0 -v -run TestBankSurvivesFailover \
	-callers 16 -duration "${DURATION:-30s}" ${SUITEFLAGS:-}
