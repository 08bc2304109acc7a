// Package tasks tests understudy.Task with real replicas in fake time. A provider outside the
// service checks that each operation is executed once, and always with the same arguments.
package tasks
