# Features that the conformance runner tests.
features:
  versions: [HTTP_VERSION_2]
  protocols: [PROTOCOL_GRPC]
  codecs: [CODEC_PROTO]
  compressions: [COMPRESSION_IDENTITY, COMPRESSION_GZIP]
  supportsTls: true
  supportsTlsClientCerts: true
  supportsMessageReceiveLimit: false
