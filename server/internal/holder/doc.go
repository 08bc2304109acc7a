// Package holder makes Linux close the sockets of a crashed replica before it frees the memory.
//
// Backups notice a crash when the primary's connections close. But a process that ends first frees
// its memory, which takes over 100 ms per GiB, and closes its files only afterwards. The failover
// of a large state would wait for that.
//
// Linux frees an address space only when the last process that uses it ends. [Start] therefore
// clones a second process, the holder, which shares the replica's address space (CLONE_VM). It
// copies no memory. It closes all its files except the read end of a pipe, and sleeps on that:
//
//	replica:  dies, leaves the memory, closes its sockets and the pipe's write end
//	holder:   sleeps ............................................. wakes, exits, frees the memory
//
// QEMU's option async-teardown works the same way. The holder sends nothing and decides nothing, so
// it cannot cause a failover. If it is killed together with the replica, as by the OOM killer, the
// sockets close as late as without it.
//
// The holder must run no Go code. The runtime does not know of it, and it starts with the stack
// pointer of the thread that has cloned it, which keeps using that stack. So a loop of assembly
// makes a list of system calls that Start has prepared, and uses only registers.
//
// The holder needs Linux 5.9, on amd64 or arm64, and no privilege. It keeps any that the program
// drops later, so start the program as its final user.
//
// It outlives the replica while it frees the memory. A supervisor can restart the replica at once,
// but must wait for the holder before it removes their cgroup. An installer must rename a new
// binary over the old one, because overwriting it fails with "text file busy" for that time. In a
// container, PID 1 must be the replica or must reap orphans, or each restart leaves a zombie.
//
// It does not help if the replica dumps core, which can keep the sockets open for seconds, or if a
// container's init dies. gdb misses breakpoints if it starts the replica. Before Linux 5.16, a
// seccomp filter that kills the holder kills the replica too; that follows from the kernel's
// source, and is untested.
package holder
