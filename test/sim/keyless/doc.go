// Package keyless tests writes without keys under load. They run one at a time, so a busy primary
// serves them in batches even if they are slow. The tests run in fake time, where the delay of any
// other call is visible.
package keyless
