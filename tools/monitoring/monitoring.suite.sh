# Suite: Tests the alerts and the dashboard in docs/monitoring.
# Duration: 1 minute
# Needs: Debian 12
# Runs: nightly

go -C tools/monitoring test -count=1 ./...

if ! command -v promtool >/dev/null; then
  (cd "$SCRATCH" && apt-get download -qq prometheus && dpkg -x prometheus_*.deb debian)
  PATH=$SCRATCH/debian/usr/bin:$PATH
fi
promtool test rules tools/monitoring/missing_series.yaml
