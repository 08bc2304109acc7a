// Package keyless tests writes without keys under load. They run one at a time, so a busy primary
// holds back the output of a queue of them, to send it together. The tests run in fake time, where
// the delay of any other call is visible.
package keyless
