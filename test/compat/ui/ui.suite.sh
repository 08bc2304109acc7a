# Suite: Kills a primary under the status page and the exchange example's page, in a headless browser.
# Duration: 2 minutes
# Needs: Node.js, Chromium
# Runs: weekly
#
# CHROMIUM (/usr/bin/chromium) is the browser. SCREENSHOT names a file for a picture of the status
# page. The pictures table-browser.png and exchange.png are saved beside it.

if [[ -n ${SCREENSHOT:-} && $SCREENSHOT != /* ]]; then
	export SCREENSHOT=$PWD/$SCREENSHOT
fi
cd test/compat/ui
npm install --no-package-lock --silent
node --test ui.test.mjs
node --test exchange.test.mjs
