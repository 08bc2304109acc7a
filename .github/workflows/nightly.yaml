name: Nightly

on:
  schedule:
    - cron: "17 3 * * *"
  workflow_dispatch:

permissions:
  contents: read

jobs:
  nightly:
    uses: ./.github/workflows/scheduled.yaml
    with:
      when: nightly
      # Each run takes new seeds, and make simulate SEED=k replays one that has failed.
      # CI runs the suite system with a newer Go, for the race detector. Here it runs without both.
      commands: |
        make simulate SEEDS=1000 SIMULATEFLAGS="-first $((GITHUB_RUN_NUMBER * 1000))"
        make simulate SEEDS=300 SIMULATEFLAGS="-ordinary -first $((GITHUB_RUN_NUMBER * 1000))"
        make simulate SEEDS=100 SIMULATEFLAGS="-additions -first $((GITHUB_RUN_NUMBER * 1000))"
        make suite NAME=system RACETEST='$(GOTEST)'
        make lint
        make mutants
        make vulncheck
