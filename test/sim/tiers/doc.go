// Package tiers tests two groups that call each other, in fake time.
package tiers
