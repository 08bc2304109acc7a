// Package ordinary tests handlers that only the primary runs, in fake time.
package ordinary
