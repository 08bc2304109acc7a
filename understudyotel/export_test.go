package understudyotel

// Names returns the names of all metrics.
func Names() []string {
	names := []string{failoverDuration}
	for _, r := range replicaMetrics {
		names = append(names, r.name)
	}
	for _, r := range clientMetrics {
		names = append(names, r.name)
	}
	for _, r := range statsMetrics {
		names = append(names, r.name)
	}
	return names
}
