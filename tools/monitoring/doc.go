// Package monitoring checks the alerts and the dashboard in docs/monitoring with the Prometheus
// parser and query engine, against the metrics that the greeter exports. Run it with make
// monitoring.
package monitoring
