// Package kv holds the generated code of the key-value service that the YCSB benchmark calls.
package kv
