# A separate buf module, exempt from the library's lint and wire compatibility checks.
version: v2
modules:
  - path: .
