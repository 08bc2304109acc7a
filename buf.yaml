# Everything here is local: no dependency, no remote plugin, no login.
version: v2
modules:
  - path: proto
lint:
  use:
    - STANDARD
  except:
    # The services are named after the patent's words, Connection and Peer.
    - SERVICE_SUFFIX
breaking:
  use:
    # Different versions must stay compatible on the wire. Names in the generated
    # code may change until v1.0.0.
    - WIRE
