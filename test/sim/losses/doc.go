// Package losses crosses every kind of pending work with every way in which an operator accepts a
// loss of data, on real replicas in fake time. The work runs before the loss and is pending again
// after it, after a promotion under another key. A payment provider and another service check that
// nothing reaches them twice.
package losses
