//go:build !unix

package server

import "net"

// descriptorAndLimit reports nothing, because Windows has no limit that sockets and files share.
func descriptorAndLimit(net.Conn) (fd, limit int, isKnown bool) { return 0, 0, false }
