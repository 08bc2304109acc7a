// Package services tests unmodified third-party services as groups of real processes on a real
// etcd. Run it with make suite NAME=services.
package services
