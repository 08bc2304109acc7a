// Package upgrade opens the data that real processes of each earlier protocol have written:
// after a graceful stop, after a crash, from a snapshot, from an archive, and in a rolling upgrade.
// It then activates the newest protocol. Run it with make suite NAME=compatibility.
//
// The suite links the programs in cmd with the library of each build, so they must use only names
// that all those builds have, except in a file that the build tag earlier excludes.
package upgrade
