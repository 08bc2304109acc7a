# This module needs no dependencies, remote plugins or registry login.
version: v2
modules:
  - path: proto
lint:
  use:
    - STANDARD
  except:
    # Service names, such as Connection and Peer, have no Service suffix.
    - SERVICE_SUFFIX
breaking:
  use:
    # Different versions must stay compatible on the wire. Names in the generated
    # code may change until v1.0.0.
    - WIRE
