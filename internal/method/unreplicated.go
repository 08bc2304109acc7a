package method

// UnreplicatedServices returns a new set with the full names of gRPC's infrastructure services.
// They describe one process, so clients and replicas never replicate them.
func UnreplicatedServices() map[string]bool {
	return map[string]bool{
		"grpc.health.v1.Health":                                true,
		"grpc.reflection.v1.ServerReflection":                  true,
		"grpc.reflection.v1alpha.ServerReflection":             true,
		"grpc.channelz.v1.Channelz":                            true,
		"envoy.service.status.v3.ClientStatusDiscoveryService": true, // CSDS, from admin.Register
		"xds.service.orca.v3.OpenRcaService":                   true, // ORCA load reports
	}
}
