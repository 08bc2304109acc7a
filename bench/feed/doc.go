// Package feed holds the generated code of the service that the broadcast benchmark calls.
package feed
