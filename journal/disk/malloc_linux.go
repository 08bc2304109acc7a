package disk

/*
#include <stdlib.h>
#ifdef __GLIBC__
#include <malloc.h>
#endif

static void pin_mmap_threshold(void) {
#ifdef __GLIBC__
	mallopt(M_MMAP_THRESHOLD, 128 << 10);
#endif
}
*/
import "C"

// With cgo, Pebble allocates its memtables and blocks with malloc. Once glibc has freed a large
// allocation, it serves later ones from an arena for each thread, and keeps them when they are
// freed. That memory is outside GOMEMLIMIT and grows with the number of threads. Pinning the
// threshold at glibc's initial value returns large allocations to the operating system.
func init() { C.pin_mmap_threshold() }
