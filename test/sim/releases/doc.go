// Package releases deploys releases whose rows have other fields, on real replicas in fake time. It
// tests that no client receives a removed field, and that no group accepts a renumbered one.
package releases
