//go:build !linux

package dial

import (
	"errors"
	"net"
	"time"
)

// SetTCPUserTimeout fails, because only Linux has that option.
func SetTCPUserTimeout(*net.TCPConn, time.Duration) error { return errors.ErrUnsupported }
