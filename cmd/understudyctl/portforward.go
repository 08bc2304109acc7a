package main

import (
	"bufio"
	"context"
	"fmt"
	"io"
	"net"
	"os/exec"
	"slices"
	"strings"
	"sync"
	"time"

	"google.golang.org/grpc"

	"github.com/understudy-rpc/understudy/election"
)

// dialOption returns the option with which to connect to the group's replicas. A replica's name is
// that of its pod. An address that no replica has, or a loopback address, is dialed directly.
//
// known holds the replicas that the connection may dial. Without any, the dialer looks up the
// replicas of the whole service.
func (g *group) dialOption(known ...election.Replica) grpc.DialOption {
	if g.forwarder == nil {
		return grpc.EmptyDialOption{}
	}
	return grpc.WithContextDialer(func(ctx context.Context, addr string) (net.Conn, error) {
		if known == nil {
			return g.dial(ctx, addr, g.listServiceReplicas(ctx)...)
		}
		return g.dial(ctx, addr, known...)
	})
}

// dial connects to addr, through a port-forward if one of the replicas has that address.
func (g *group) dial(ctx context.Context, addr string, replicas ...election.Replica) (_ net.Conn, err error) {
	i := slices.IndexFunc(replicas, func(r election.Replica) bool {
		return r.Incarnation != 0 && (r.Addr == addr || r.PeerAddr == addr)
	})
	if g.forwarder != nil && i >= 0 && !isLoopback(addr) {
		if addr, err = g.forwarder.localAddr(ctx, replicas[i].Name, addr); err != nil {
			return nil, err
		}
	}
	return new(net.Dialer).DialContext(ctx, "tcp", addr)
}

// listServiceReplicas returns the replicas of the group and its shards, as far as they can be read.
func (g *group) listServiceReplicas(ctx context.Context) []election.Replica {
	view, _ := g.store.Read(ctx)
	all := view.Addressable()
	for _, name := range view.ShardMap.Groups {
		shard, _ := g.group(name).store.Read(ctx)
		all = append(all, shard.Addressable()...)
	}
	return all
}

// A portForwarder reaches pods through kubectl port-forward, and so supports whatever transport and
// credentials the user's kubectl does. It is safe for concurrent use.
type portForwarder struct {
	namespace string
	ctx       context.Context // ends the processes
	cancel    func()
	running   sync.WaitGroup

	mu       sync.Mutex // guards forwards, and the start of processes
	forwards map[podAddr]*portForward
}

// podAddr includes the IP address, so that a replaced pod gets a new process.
type podAddr struct{ pod, addr string }

// A portForward is one running kubectl.
type portForward struct {
	started chan struct{} // closed once local or err is set
	local   string
	err     error
}

func newPortForwarder(namespace string) *portForwarder {
	ctx, cancel := context.WithCancel(context.Background())
	return &portForwarder{namespace: namespace, ctx: ctx, cancel: cancel, forwards: map[podAddr]*portForward{}}
}

// localAddr returns a loopback address that leads to the port of addr in the pod.
func (p *portForwarder) localAddr(ctx context.Context, pod, addr string) (string, error) {
	key := podAddr{pod, addr}
	p.mu.Lock()
	f := p.forwards[key]
	if f == nil && p.ctx.Err() == nil {
		f = &portForward{started: make(chan struct{})}
		p.forwards[key] = f
		p.running.Go(func() { p.run(key, f) })
	}
	p.mu.Unlock()
	if f == nil {
		return "", net.ErrClosed
	}
	select {
	case <-f.started:
		return f.local, f.err
	case <-ctx.Done():
		return "", context.Cause(ctx)
	}
}

// run runs kubectl until it exits. The next connection then starts another.
func (p *portForwarder) run(to podAddr, f *portForward) {
	_, port, _ := net.SplitHostPort(to.addr)
	cmd := exec.CommandContext(p.ctx, "kubectl", "port-forward", "--namespace="+p.namespace, "--address=127.0.0.1",
		"pod/"+to.pod, ":"+port)
	var stderr strings.Builder
	cmd.Stderr = &stderr
	cmd.WaitDelay = time.Second
	stdout, err := cmd.StdoutPipe()
	if err == nil {
		err = cmd.Start()
	}
	if err == nil {
		lines := bufio.NewReader(stdout)
		first, _ := lines.ReadString('\n')
		if _, err := fmt.Sscanf(first, "Forwarding from %s", &f.local); err == nil {
			close(f.started)
			_, _ = io.Copy(io.Discard, lines) // it reports each connection
		} else if first != "" {
			_ = cmd.Process.Kill()
		}
		err = cmd.Wait()
	}
	p.mu.Lock()
	delete(p.forwards, to)
	p.mu.Unlock()
	if f.local == "" {
		//nolint:errorlint // err is nil if kubectl exited with status 0.
		f.err = fmt.Errorf("kubectl port-forward: %v: %s; if the pod is reachable, pass --direct", err,
			oneLine(strings.TrimSpace(stderr.String())))
		close(f.started)
	}
}

// close ends all processes, and waits for them.
func (p *portForwarder) close() {
	p.mu.Lock()
	p.cancel()
	p.mu.Unlock()
	p.running.Wait()
}
