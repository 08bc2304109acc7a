# Runs the suites whose header has "Runs: WHEN", and some further commands, each in a job of its own.
name: Scheduled checks

on:
  workflow_call:
    inputs:
      when:
        description: nightly or weekly
        type: string
        required: true
      commands:
        description: further commands that need only Go, one on each line
        type: string
        required: true

permissions:
  contents: read

jobs:
  list:
    runs-on: ubuntu-24.04
    outputs:
      checks: ${{ steps.list.outputs.checks }}
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
      - id: list
        env:
          WHEN: ${{ inputs.when }}
          COMMANDS: ${{ inputs.commands }}
        run: |
          suites=$(tools/suite.sh --runs "$WHEN")
          checks=$(jq -c --arg commands "$COMMANDS" \
            '. + [$commands | split("\n")[] | select(. != "") | {command: ., needs: "Go"}]' <<<"$suites")
          echo "checks=$checks" >>"$GITHUB_OUTPUT"

  check:
    needs: list
    name: ${{ matrix.check.command }}
    runs-on: ubuntu-24.04
    container: ${{ contains(matrix.check.needs, 'Debian 12') && 'node:20-bookworm' || '' }}
    timeout-minutes: 300
    strategy:
      fail-fast: false
      matrix:
        check: ${{ fromJSON(needs.list.outputs.checks) }}
    steps:
      - uses: actions/checkout@v5
        with:
          fetch-depth: 0 # the suite compatibility builds an earlier commit
          persist-credentials: false
      - uses: actions/setup-go@v6
        with:
          go-version: "1.26"
          check-latest: true
          cache-dependency-path: "**/*.sum"

      # The runner already has git, a C compiler, jq, OpenSSL, Node.js and Chromium.
      - if: contains(matrix.check.needs, 'micromamba')
        uses: mamba-org/setup-micromamba@v2
      - if: contains(matrix.check.needs, 'nftables')
        run: sudo apt-get update -qq && sudo apt-get install -y -qq iproute2 nftables
      - if: contains(matrix.check.needs, 'pgbouncer')
        run: sudo apt-get update -qq && sudo apt-get install -y -qq pgbouncer
      # Ubuntu restricts user namespaces, which the network faults and Chromium's sandbox need.
      - if: ${{ !job.container.id }}
        run: sudo sysctl -w kernel.apparmor_restrict_unprivileged_userns=0

      - if: ${{ !contains(matrix.check.needs, 'root') }}
        run: ${{ matrix.check.command }}
      - if: contains(matrix.check.needs, 'root')
        run: sudo -E env "PATH=$PATH" ${{ matrix.check.command }}
