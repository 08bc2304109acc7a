//go:build mutants

package main

func init() { patches = append(patches, memoryPatches...) }

// memoryPatches has a mutant for each check of the simulation on the memory of streams.
var memoryPatches = []patch{
	{"memory: a request that the handler has received is freed", simulation, slowBackup, []edit{
		{frontend + "/stream_queue.go", "q.memory.Add(-executor.QueuedSize(next.message))",
			`if MUTANT { return nil }`}}},
	{"memory: a request is charged before it is freed", simulation, slowBackup, []edit{
		{frontend + "/stream_queue.go", "q.memory.Add(executor.QueuedSize(r.message))",
			`if MUTANT { q.memory.Add(-1 << 20); q.memory.Add(1 << 20) }`}}},
}
