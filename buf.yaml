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
    # WIRE alone allows the removal of what an earlier build still sends or calls.
    - ENUM_VALUE_NO_DELETE
    - FIELD_NO_DELETE
    - PACKAGE_EXTENSION_NO_DELETE
    - PACKAGE_SERVICE_NO_DELETE
    - RPC_NO_DELETE
