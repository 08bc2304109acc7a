// Package formats tests that this build reads the data of earlier builds, and refuses that of later
// ones. docs/reference/compatibility.md describes the formats.
package formats
