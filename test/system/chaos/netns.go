//go:build linux

package chaos

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"io"
	"os"
	"os/exec"
	"os/signal"
	"runtime"
	"strings"
	"syscall"

	"golang.org/x/sys/unix"

	"github.com/understudy-rpc/understudy/internal/testutil/process"
)

// insideVariable is the environment variable that marks a process started by Enter.
const insideVariable = "UNDERSTUDY_CHAOS_INSIDE"

// Inside reports whether this process was started by Enter.
func Inside() bool { return os.Getenv(insideVariable) != "" }

// Enter re-executes this program with args in new network and mount namespaces (and a user
// namespace, unless it is root), and waits for it. The kernel removes everything created there when
// the last process exits, so nothing leaks even if this program is killed.
func Enter(args []string, stdout io.Writer) error {
	self, err := os.Executable()
	if err != nil {
		return err
	}
	cmd := exec.Command(self, args...)
	cmd.Env = append(os.Environ(), insideVariable+"=1")
	cmd.Stdin = os.Stdin
	cmd.Stdout = stdout
	cmd.Stderr = os.Stderr
	cmd.SysProcAttr = namespaces()
	cmd.SysProcAttr.Pdeathsig = syscall.SIGTERM
	runtime.LockOSThread() // Pdeathsig fires when this thread exits
	defer runtime.UnlockOSThread()
	signals := make(chan os.Signal, 1)
	signal.Notify(signals, syscall.SIGINT, syscall.SIGTERM)
	if err := cmd.Start(); err != nil {
		return err
	}
	forwarded := make(chan struct{})
	go func() {
		defer close(forwarded)
		for s := range signals {
			_ = cmd.Process.Signal(s) // fails only if the process has exited
		}
	}()
	err = cmd.Wait()
	signal.Stop(signals)
	close(signals)
	<-forwarded
	return err
}

// namespaces returns the attributes that start a process in new namespaces.
func namespaces() *syscall.SysProcAttr {
	attr := &syscall.SysProcAttr{Cloneflags: unix.CLONE_NEWNET | unix.CLONE_NEWNS}
	if os.Getuid() != 0 {
		attr.Cloneflags |= unix.CLONE_NEWUSER
		attr.UidMappings = []syscall.SysProcIDMap{{HostID: os.Getuid(), Size: 1}}
		attr.GidMappings = []syscall.SysProcIDMap{{HostID: os.Getgid(), Size: 1}}
	}
	return attr
}

// A namespaceNet connects one network namespace per host to a bridge. It drops traffic in one
// direction by pointing the sender's neighbor entry at an unused MAC address. That acts like a DROP
// rule, but needs no packet filter.
type namespaceNet struct {
	hosts   []string
	numbers map[string]int // the last byte of each host's addresses
	dropped map[pair]bool
}

// pair is a directed link between two hosts.
type pair struct{ from, to string }

// newNamespaceNet creates the network. The process must have been started by Enter.
func newNamespaceNet(hosts ...string) (*namespaceNet, error) {
	// ip mounts namespaces under /run/netns. Keep those mounts private to this process tree.
	if err := unix.Mount("", "/", "", unix.MS_REC|unix.MS_PRIVATE, ""); err != nil {
		return nil, fmt.Errorf("chaos: make mounts private: %w", err)
	}
	if err := unix.Mount("tmpfs", "/run", "tmpfs", 0, ""); err != nil {
		return nil, fmt.Errorf("chaos: mount /run: %w", err)
	}
	n := &namespaceNet{hosts: hosts, numbers: map[string]int{}, dropped: map[pair]bool{}}
	for i, h := range hosts {
		n.numbers[h] = 10 + i
	}
	if err := ip("", []string{
		"link set lo up",
		"link add bridge type bridge",
		"addr add 10.0.0.1/24 dev bridge",
		"link set bridge up",
	}); err != nil {
		return nil, err
	}
	return n, n.attach(hosts...)
}

// port returns the name of the bridge's interface that leads to a host.
func port(host string) string { return "to-" + host }

// attach creates the namespaces of the hosts, and waits until their links are up.
func (n *namespaceNet) attach(hosts ...string) error {
	for _, h := range hosts {
		outside := []string{
			"netns add " + h,
			fmt.Sprintf("link add %s type veth peer name eth0 address %s netns %s", port(h), n.mac(h), h),
			fmt.Sprintf("link set %s master bridge up", port(h)),
		}
		// Without segmentation offload, a packet filter sees packets of their real size.
		inside := []string{"link set lo up", "addr add " + n.addr(h) + "/24 dev eth0",
			"link set eth0 gso_max_segs 1 up"}
		for _, other := range n.hosts {
			if other != h {
				inside = append(inside, n.neighbour(h, other))
			}
		}
		if err := errors.Join(ip("", outside), ip(h, inside)); err != nil {
			return err
		}
	}
	return process.Poll(context.Background(), recoveryTimeout, n.checkLinksUp)
}

// replace gives a host a new namespace, which knows none of its connections, as after a reboot.
func (n *namespaceNet) replace(host string, newAddress bool) error {
	if err := ip("", []string{"link del " + port(host), "netns del " + host}); err != nil {
		return err
	}
	if newAddress {
		n.numbers[host] += len(n.hosts)
	}
	var inbound []pair
	for _, other := range n.hosts {
		if other != host {
			inbound = append(inbound, pair{other, host})
		}
	}
	return errors.Join(n.apply(inbound), n.attach(host))
}

// checkLinksUp returns an error until all bridge ports are up. The kernel detects the carrier
// asynchronously.
func (n *namespaceNet) checkLinksUp() error {
	out, err := exec.Command("ip", "-brief", "link", "show", "master", "bridge").Output()
	if err != nil {
		return fmt.Errorf("chaos: ip: %w", err)
	}
	up := 0
	for line := range strings.Lines(string(out)) {
		if f := strings.Fields(line); len(f) > 1 && f[1] == "UP" {
			up++
		}
	}
	if up != len(n.hosts) {
		return fmt.Errorf("chaos: %d links are up, not %d:\n%s", up, len(n.hosts), out)
	}
	return nil
}

func (n *namespaceNet) String() string {
	return fmt.Sprintf("%d network namespaces on a bridge", len(n.hosts))
}

func (n *namespaceNet) addr(host string) string { return fmt.Sprintf("10.0.0.%d", n.numbers[host]) }
func (n *namespaceNet) mac(host string) string {
	return fmt.Sprintf("02:00:00:00:00:%02x", n.numbers[host])
}
func (n *namespaceNet) on(host string) []string { return []string{"ip", "netns", "exec", host} }

func (n *namespaceNet) via(string) string { return "" }
func (n *namespaceNet) close() error      { return nil } // the kernel cleans up

// neighbour returns the ip command that lets from reach to, or blackholes it if the link is
// dropped.
func (n *namespaceNet) neighbour(from, to string) string {
	mac := n.mac(to)
	if n.dropped[pair{from, to}] {
		mac = "02:00:00:00:ff:ff"
	}
	return fmt.Sprintf("neigh replace %s lladdr %s nud permanent dev eth0", n.addr(to), mac)
}

// drop discards traffic in the given directions until heal.
func (n *namespaceNet) drop(pairs []pair) error {
	for _, p := range pairs {
		n.dropped[p] = true
	}
	return n.apply(pairs)
}

// heal restores all dropped links.
func (n *namespaceNet) heal() error {
	var pairs []pair
	for p := range n.dropped {
		pairs = append(pairs, p)
	}
	clear(n.dropped)
	return n.apply(pairs)
}

func (n *namespaceNet) apply(pairs []pair) error {
	entries := map[string][]string{}
	for _, p := range pairs {
		entries[p.from] = append(entries[p.from], n.neighbour(p.from, p.to))
	}
	for from, e := range entries {
		if err := ip(from, e); err != nil {
			return err
		}
	}
	return nil
}

// reset resets every connection between two hosts, at both ends.
func (n *namespaceNet) reset(a, b string) error {
	out, err := exec.Command("ip", "netns", "exec", a, "ss", "-K", "-H", "-t", "dst", n.addr(b)).CombinedOutput()
	if err != nil {
		return fmt.Errorf("chaos: ss: %w: %s", err, out)
	}
	return nil
}

// ip runs a batch of ip(8) commands in the host's namespace, or in the current one if host is "".
func ip(host string, commands []string) error {
	args := []string{"-batch", "-"}
	if host != "" {
		args = append([]string{"-n", host}, args...)
	}
	cmd := exec.Command("ip", args...)
	cmd.Stdin = strings.NewReader(strings.Join(commands, "\n") + "\n")
	if out, err := cmd.CombinedOutput(); err != nil {
		return fmt.Errorf("chaos: ip: %w: %s", err, bytes.TrimSpace(out))
	}
	return nil
}

// CheckNamespaces returns an error if this machine cannot use network namespaces.
func CheckNamespaces() error {
	for _, tool := range []string{"ip", "ss"} {
		if _, err := exec.LookPath(tool); err != nil {
			return fmt.Errorf("chaos: %w; install iproute2", err)
		}
	}
	trueBinary, err := exec.LookPath("true")
	if err != nil {
		return err
	}
	probe := exec.Command(trueBinary)
	probe.SysProcAttr = namespaces()
	if err := probe.Run(); err != nil {
		return errors.Join(errors.New("chaos: network namespaces are not permitted on this machine"), err)
	}
	return nil
}
