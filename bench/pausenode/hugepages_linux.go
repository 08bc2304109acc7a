package pausenode

import (
	"fmt"
	"os"
	"strings"
	"syscall"
)

// madvCollapse is MADV_COLLAPSE, which Linux has since 6.1.
const madvCollapse = 25

// useHugePages moves the process's anonymous memory to huge pages, as the kernel does in time if
// its transparent huge pages are set to "always". It changes no setting of the machine.
func useHugePages() error {
	const hugePage = 2 << 20

	mappings, err := os.ReadFile("/proc/self/maps")
	if err != nil {
		return err
	}

	for line := range strings.Lines(string(mappings)) {
		var start, end uintptr
		var access, offset, device string
		var inode uint64
		_, err := fmt.Sscanf(line, "%x-%x %s %s %s %d", &start, &end, &access, &offset, &device, &inode)
		if err != nil {
			return fmt.Errorf("parse the mapping %q: %w", line, err)
		}
		if access != "rw-p" || inode != 0 {
			continue
		}

		// The call fails for a range without resident pages. A figure shows how much has moved.
		for page := (start + hugePage - 1) &^ (hugePage - 1); page+hugePage <= end; page += hugePage {
			_, _, _ = syscall.Syscall(syscall.SYS_MADVISE, page, hugePage, madvCollapse)
		}
	}
	return nil
}
