name: Nightly

on:
  schedule:
    - cron: "17 3 * * *"
  workflow_dispatch:

permissions:
  contents: read

jobs:
  check:
    runs-on: ubuntu-24.04
    timeout-minutes: 180
    strategy:
      fail-fast: false
      matrix:
        command:
          # Each run takes new seeds. make simulate SEED=k replays one that has failed.
          - make simulate SEEDS=1000 SIMULATEFLAGS="-first $((GITHUB_RUN_NUMBER * 1000))"
          - make mutants
          - make vulncheck
          - make lint # includes the modules that .ci/run omits
          - make suite NAME=compatibility
          - make suite NAME=grpc
          - make suite NAME=etcd
          - make suite NAME=bench-tests
          - make suite NAME="vet-examples services monitoring"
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
      - run: ${{ matrix.command }}
