# Suite: Records the greeter's demo as docs/demo.svg.
# Duration: 1 minute
# Needs: Node.js
# Runs: manual, because it writes files

node tools/record-demo.mjs
