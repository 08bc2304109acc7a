// Package releases deploys releases with other declarations, on real replicas in fake time. It
// tests that no client receives a removed field, that no group accepts a renumbered one, and that
// only a release that the group has run may lack a table with rows.
package releases
