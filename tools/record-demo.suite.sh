# Suite: Records the greeter's demo as docs/demo.svg.
# Duration: 1 minute
# Needs: Node.js

node tools/record-demo.mjs
