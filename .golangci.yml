# make lint applies this file to every module. tools/lint.mod pins the version.
version: "2"

run:
  allow-parallel-runners: true

linters:
  default: none
  enable:
    - errcheck
    - errorlint
    - govet
    - nolintlint
    - staticcheck
    - unused
  settings:
    govet:
      enable:
        - nilness
    nolintlint:
      require-explanation: true
      require-specific: true
    staticcheck:
      checks:
        - all
        - -QF* # suggestions for editors
        - -ST1000 # test/arch checks package comments
        - -ST1003 # enforces a fixed list of initialisms
        # These require every doc comment to start with the name and a space.
        - -ST1020
        - -ST1021
        - -ST1022
  exclusions:
    presets:
      - std-error-handling # Close, Flush, os.Remove, and printing
    rules:
      # errcheck asks for this assignment where the error from a channel is ignored.
      - linters: [staticcheck]
        text: S1005
        source: "_ = <-"

issues:
  max-issues-per-linter: 0
  max-same-issues: 0
