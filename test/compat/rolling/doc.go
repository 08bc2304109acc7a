// Package rolling upgrades a group of real processes from an earlier commit to this one, and rolls
// it back. It also attempts stale reads in groups that mix both builds. Run it with make suite
// NAME=compatibility.
//
// This commit's harness drives both builds of test/harness/cmd/ledger, so the flags and the control
// protocol of that command must stay compatible.
package rolling
