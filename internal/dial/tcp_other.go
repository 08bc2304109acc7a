//go:build !linux

package forward

import (
	"errors"
	"net"
	"time"
)

func setTCPUserTimeout(*net.TCPConn, time.Duration) error { return errors.ErrUnsupported }
