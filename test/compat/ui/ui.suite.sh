# Suite: Tests the status page and the exchange example's page in a headless browser, while replicas fail.
# Duration: 10 minutes
# Needs: Linux, Node.js, Chromium, micromamba
# Runs: weekly
#
# CHROMIUM (/usr/bin/chromium) is the browser. SCREENSHOT names a file for a picture of the status
# page. Further pictures, such as table-browser.png and exchange.png, are saved beside it.
# It installs Kubernetes' API server from conda-forge in the user's cache directory.

if [[ -n ${SCREENSHOT:-} && $SCREENSHOT != /* ]]; then
	export SCREENSHOT=$PWD/$SCREENSHOT
fi
cd test/compat/ui
npm install --no-package-lock --silent
node --test --test-concurrency 1 ./*.test.mjs
