// Package understudyv1 contains the generated code for the protocol between clients and replicas.
// Applications should not need to use it directly.
package understudyv1
