package traffic

import (
	"syscall"

	"golang.org/x/sys/unix"
)

// isAcknowledged reports whether socket is an open TCP connection that is not losing packets.
func isAcknowledged(socket syscall.RawConn) bool {
	var info *unix.TCPInfo
	var infoErr error
	err := socket.Control(func(fd uintptr) {
		info, infoErr = unix.GetsockoptTCPInfo(int(fd), unix.IPPROTO_TCP, unix.TCP_INFO)
	})
	if err != nil || infoErr != nil || info.State != unix.BPF_TCP_ESTABLISHED {
		return false
	}

	// Any acknowledgement resets both counters. If a local firewall drops the data, the kernel
	// counts probes instead of retransmissions. A single keepalive probe may still be in flight.
	cannotSend := info.Probes > 0 && info.Notsent_bytes > 0
	hasLostProbe := info.Probes > 1
	return info.Retransmits == 0 && !cannotSend && !hasLostProbe
}
