# Suite: Kills a primary under the status page in a headless browser.
# Duration: 1 minute
# Needs: Node.js, Chromium
#
# CHROMIUM (/usr/bin/chromium) is the browser. SCREENSHOT names a file for a picture of the page.

if [[ -n ${SCREENSHOT:-} && $SCREENSHOT != /* ]]; then
	export SCREENSHOT=$PWD/$SCREENSHOT
fi
cd test/compat/ui
npm install --no-package-lock --silent
node --test ui.test.mjs
