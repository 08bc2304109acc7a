apiVersion: v2
name: understudy
description: Runs a gRPC service that is replicated with Understudy, as one StatefulSet per shard.
type: application
version: 0.1.0
kubeVersion: ">=1.29.0-0"
