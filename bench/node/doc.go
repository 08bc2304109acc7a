// Package node runs the replicas of the benchmarks that have a service of their own.
//
// A child process calls [Parse], and then [Config.Serve] or [Config.ServeMain] with its [Service].
// The benchmark starts and questions such processes through a [Group]. The benchmarks that compare
// systems on one application use the packages system and fleet instead.
package node
