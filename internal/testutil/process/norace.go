//go:build !race

package process

// RaceFlag is the Build flag that enables the race detector if this program runs with it.
const RaceFlag = "-race=false"

// HasRaceDetector reports whether this program runs with the race detector.
const HasRaceDetector = false
