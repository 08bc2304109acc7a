#!/usr/bin/env bash
# At every start, Restate 1.7.12 asks GitHub's API for its latest release, even with --production
# and disable-telemetry. Its configuration has no setting for this check. Without a route to the
# internet, a healthy server therefore begins its log with an error of the module octocrab.
#
# Output seen:
#   octocrab: requesting http.method=GET http.url=https://api.github.com/repos/restatedev/restate/releases/latest
set -euo pipefail
dir=$(mktemp -d)
server=
trap '[ -z "$server" ] || kill -9 "$server"; rm -rf "$dir"' EXIT
cd "$dir"
npm install --prefix . --silent --ignore-scripts @restatedev/restate-server@1.7.12
export RESTATE_DISABLE_TELEMETRY=true
node_modules/@restatedev/restate-server-*/bin/restate-server --production --no-logo --listen-mode unix \
  --base-dir data --log-format compact --log-disable-ansi-codes true --log-filter octocrab=debug >log 2>&1 &
server=$!
disown
for _ in $(seq 60); do
  if grep -m 1 -o 'octocrab.*/repos/restatedev/restate/releases/latest' log; then
    exit 0
  fi
  sleep 1
done
cat log
exit 1
