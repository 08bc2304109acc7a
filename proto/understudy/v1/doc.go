// Package understudyv1 contains the generated code for the protocol between clients and replicas.
// Applications should not need to use it directly.
//
// Unstable: this serves Understudy's own packages and tests, and may change in any release.
package understudyv1
