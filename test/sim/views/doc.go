// Package views tests computed indexes and sums in groups whose replicas have different releases,
// in fake time.
package views
