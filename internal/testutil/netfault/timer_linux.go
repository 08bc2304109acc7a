package netfault

import (
	"os"
	"time"

	"golang.org/x/sys/unix"
)

// timer uses a timerfd for sub-millisecond precision. In an idle process Go's timers are only
// accurate to a millisecond, the resolution of the network poller's timeout.
type timer struct {
	fd   int
	file *os.File // nil if timerfd is unavailable
}

func newTimer() timer {
	fd, err := unix.TimerfdCreate(unix.CLOCK_MONOTONIC, unix.TFD_NONBLOCK|unix.TFD_CLOEXEC)
	if err != nil {
		return timer{}
	}
	return timer{fd, os.NewFile(uintptr(fd), "timer")}
}

func (t timer) wait(d time.Duration) {
	if d <= 0 {
		return
	}
	if t.file != nil {
		var expirations [8]byte
		spec := unix.ItimerSpec{Value: unix.NsecToTimespec(int64(d))}
		if err := unix.TimerfdSettime(t.fd, 0, &spec, nil); err == nil {
			if _, err := t.file.Read(expirations[:]); err == nil {
				return
			}
		}
	}
	time.Sleep(d)
}

func (t timer) stop() {
	if t.file != nil {
		t.file.Close()
	}
}
