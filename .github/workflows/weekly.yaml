name: Weekly

on:
  schedule:
    - cron: "43 5 * * 0"
  workflow_dispatch:

permissions:
  contents: read

jobs:
  weekly:
    uses: ./.github/workflows/scheduled.yaml
    with:
      when: weekly
      commands: |
        make explore
        make chaos DURATION=5m
        make chaos DURATION=5m CHAOSFLAGS=-default-floor
        make fuzz FUZZTIME=5m
        make suite NAME=check-install PLATFORMS="darwin/arm64 windows/amd64"
