// Package reservations tests examples/reservations with real processes, TLS and journals.
package reservations
