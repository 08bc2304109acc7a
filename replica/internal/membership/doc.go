// Package membership decides which replicas may become primary or donate a checkpoint.
//
// The package is pure: it uses no clock, lock, goroutine or I/O.
package membership
