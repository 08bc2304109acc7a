// Package jobs holds the generated code of the service that the collections benchmark calls.
package jobs
