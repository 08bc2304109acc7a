// Package etcdcluster runs processes that serve the etcd API: either etcd itself, or a group of the
// service in test/compat/etcdapi. Both have default timeouts, and sync their writes to disk.
package etcdcluster

import (
	"context"
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	clientv3 "go.etcd.io/etcd/client/v3"
	"go.uber.org/zap"
	"google.golang.org/grpc"
	"google.golang.org/grpc/credentials/insecure"

	"github.com/understudy-rpc/understudy/election"
	"github.com/understudy-rpc/understudy/internal/testutil/process"
)

const (
	groupName     = "etcdapi"
	readyTimeout  = time.Minute
	statusTimeout = time.Second
)

// A Cluster is a set of member processes. Only Dial is safe for concurrent use.
type Cluster struct {
	Addrs []string // the members' client addresses, which survive restarts

	dir     string
	members []*member
	store   *Cluster // the election store of a group; nil for etcd
}

type member struct {
	spec    process.Spec
	process *process.Process // nil before the first start
}

// StartEtcd starts n members with the given etcd program, and waits until they are ready. Their
// data and logs are in dir, which it creates.
func StartEtcd(ctx context.Context, dir, etcd string, n int) (*Cluster, error) {
	clients, peers, err := allocateAddrs(n)
	if err != nil {
		return nil, err
	}
	var initial []string
	for i, peer := range peers {
		initial = append(initial, memberName(i)+"=http://"+peer)
	}

	c := &Cluster{Addrs: clients, dir: dir}
	for i := range n {
		c.add(etcd, []string{
			"--name", memberName(i),
			"--data-dir", filepath.Join(dir, memberName(i)),
			"--listen-client-urls", "http://" + clients[i],
			"--advertise-client-urls", "http://" + clients[i],
			"--listen-peer-urls", "http://" + peers[i],
			"--initial-advertise-peer-urls", "http://" + peers[i],
			"--initial-cluster", strings.Join(initial, ","),
			"--logger", "zap",
			"--log-level", "error",
		})
	}
	return c.start(ctx)
}

// StartGroup is like StartEtcd for three replicas of the program server, which receives args and
// then the flags of server.Main. One process of the program etcd is their election store.
func StartGroup(ctx context.Context, dir, etcd, server string, args ...string) (*Cluster, error) {
	clients, peers, err := allocateAddrs(3)
	if err != nil {
		return nil, err
	}
	store, err := StartEtcd(ctx, filepath.Join(dir, "store"), etcd, 1)
	if err != nil {
		return nil, err
	}
	if err := allowCreate(ctx, store); err != nil {
		store.Stop()
		return nil, err
	}

	c := &Cluster{Addrs: clients, dir: dir, store: store}
	for i := range clients {
		c.add(server, slices.Concat(args, []string{
			"-service", groupName,
			"-name", memberName(i),
			"-journal", filepath.Join(dir, memberName(i)),
			"-listen", clients[i],
			"-peers", peers[i],
			"-etcd", store.Addrs[0],
			"-monitoring", "off",
			"-insecure",
		}))
	}
	return c.start(ctx)
}

// allowCreate does what understudyctl create does.
func allowCreate(ctx context.Context, store *Cluster) error {
	client, err := store.Dial()
	if err != nil {
		return err
	}
	defer client.Close()
	return election.NewEtcdStore(client).Open(groupName, election.Config{}).AllowCreate(ctx)
}

func allocateAddrs(n int) (clients, peers []string, err error) {
	addrs := make([]string, 2*n)
	for i := range addrs {
		addrs[i], err = process.FreeAddr()
		if err != nil {
			return nil, nil, err
		}
	}
	return addrs[:n], addrs[n:], nil
}

func memberName(i int) string {
	return fmt.Sprintf("member%d", i)
}

func (c *Cluster) add(program string, args []string) {
	spec := process.Spec{Name: memberName(len(c.members)), Program: program, Args: args}
	c.members = append(c.members, &member{spec: spec})
}

// start returns c once all members are ready. If that fails, it stops them.
func (c *Cluster) start(ctx context.Context) (*Cluster, error) {
	err := os.MkdirAll(c.dir, 0o700)
	for i := range c.members {
		err = errors.Join(err, c.Restart(i))
	}
	if err == nil {
		_, err = c.AwaitLeader(ctx)
	}
	if err != nil {
		c.Stop()
		return nil, err
	}
	return c, nil
}

// Kill sends SIGKILL to member i, and waits until it has exited.
func (c *Cluster) Kill(i int) {
	if p := c.members[i].process; p != nil {
		p.KillAndWait()
	}
}

// Restart starts member i, which must not be running. It does not wait until the member is ready.
func (c *Cluster) Restart(i int) error {
	spec := c.members[i].spec
	log, err := os.OpenFile(filepath.Join(c.dir, spec.Name+".log"), os.O_WRONLY|os.O_CREATE|os.O_APPEND, 0o600)
	if err != nil {
		return err
	}

	spec.Stderr = log
	c.members[i].process, err = process.Start(spec)
	return err
}

// Stop kills all processes, and leaves their files.
func (c *Cluster) Stop() {
	for i := range c.members {
		c.Kill(i)
	}
	if c.store != nil {
		c.store.Stop()
	}
}

// PIDs returns the process IDs of the members, without that of an election store.
func (c *Cluster) PIDs() []int {
	var pids []int
	for _, m := range c.members {
		pids = append(pids, m.process.PID())
	}
	return pids
}

// Dial returns etcd's own client, which spreads its calls over all members. The caller closes it.
func (c *Cluster) Dial() (*clientv3.Client, error) {
	return clientv3.New(clientv3.Config{Endpoints: c.Addrs, Logger: zap.NewNop()})
}

// AwaitLeader waits for up to a minute until all members are ready and name the same leader, and
// returns the leader's index. The leader of a group is its primary.
func (c *Cluster) AwaitLeader(ctx context.Context) (leader int, err error) {
	err = process.Poll(ctx, readyTimeout, func() error {
		leader, err = c.findLeader(ctx)
		return err
	})
	return leader, err
}

func (c *Cluster) findLeader(ctx context.Context) (int, error) {
	var ids, leaders []uint64
	for i, addr := range c.Addrs {
		status, err := readStatus(ctx, addr)
		if err != nil {
			return 0, fmt.Errorf("status of %s: %w", memberName(i), err)
		}
		if len(status.Errors) > 0 {
			return 0, fmt.Errorf("%s is not ready: %q", memberName(i), status.Errors)
		}
		ids = append(ids, status.Header.MemberId)
		leaders = append(leaders, status.Leader)
	}

	leader := slices.Index(ids, leaders[0])
	if leader < 0 || slices.Min(leaders) != slices.Max(leaders) {
		return 0, fmt.Errorf("the members %v name the leaders %v", ids, leaders)
	}
	return leader, nil
}

// readStatus opens a connection of its own, because gRPC's backoff would keep an older one from
// noticing that the member has started.
func readStatus(ctx context.Context, addr string) (*pb.StatusResponse, error) {
	conn, err := grpc.NewClient(addr, grpc.WithTransportCredentials(insecure.NewCredentials()))
	if err != nil {
		return nil, err
	}
	defer conn.Close()

	ctx, cancel := context.WithTimeout(ctx, statusTimeout)
	defer cancel()
	return pb.NewMaintenanceClient(conn).Status(ctx, new(pb.StatusRequest))
}
