// Package bank is the suite of examples/bank. It deploys the commands of both services, kills their
// primaries under load, and audits the replicas and the exports. ../README.md lists the checks.
package bank
