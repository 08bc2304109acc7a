package understudyotel

// Names are those of all metrics.
func Names() []string {
	names := []string{failoverDuration}
	for _, r := range ofReplica {
		names = append(names, r.name)
	}
	for _, r := range ofClient {
		names = append(names, r.name)
	}
	return names
}
