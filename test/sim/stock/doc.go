// Package stock tests stock gRPC clients, principals and idempotency keys in fake time.
package stock
