//go:build !linux

package fleetnode

import "errors"

func useSchedIdle() error { return errors.ErrUnsupported }
