# Suite: Tests the status page and the exchange example's page in a headless browser, while replicas fail.
# Duration: 5 minutes
# Needs: Node.js, Chromium
# Runs: weekly
#
# CHROMIUM (/usr/bin/chromium) is the browser. SCREENSHOT names a file for a picture of the status
# page. Further pictures, such as table-browser.png and exchange.png, are saved beside it.

if [[ -n ${SCREENSHOT:-} && $SCREENSHOT != /* ]]; then
	export SCREENSHOT=$PWD/$SCREENSHOT
fi
cd test/compat/ui
npm install --no-package-lock --silent
node --test --test-concurrency 1 ./*.test.mjs
