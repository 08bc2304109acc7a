package system

import (
	"bytes"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"net"
	"net/http"
	"os"
	"path/filepath"
	"strconv"
	"strings"
	"sync"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/protobuf/types/known/wrapperspb"

	"github.com/understudy-rpc/understudy/bench/control"
	"github.com/understudy-rpc/understudy/bench/internal/cli"
	"github.com/understudy-rpc/understudy/bench/meter"
	"github.com/understudy-rpc/understudy/internal/testutil/process"
)

// restate is a Restate cluster with the service in ../restate. It needs [InstallRestate].
var restate = System{
	Name: "restate", Replicated: true, Raft: true, Disk: true, External: true,
	server: newRestateNode, NewClient: newRestateClient,
}

// restateNode runs one Restate server as a child process, which dies with this one and whose CPU
// time counts as that of this one. The first node also provisions the cluster and runs the service.
//
// Restate has a leader for each partition, and none for the cluster. The last node is reported as
// the leader, so the client calls it first, and a trial kills it.
type restateNode struct {
	cfg                    serverConfig
	meter                  *meter.Meter
	fabric, ingress, admin string // the addresses on which Restate listens
	// Other processes dial these. With a delay they are proxies.
	publicFabric, publicIngress string

	mu       sync.Mutex // guards the fields below
	children []*process.Process
	current  control.GroupStatus
}

// RestateStartTimeout limits the time until the cluster has formed. That takes at least 5 s, after
// which Restate moves the sequencers of its logs to the leaders of their partitions.
const RestateStartTimeout = 90 * time.Second

// restateConfig follows Restate's guide to clusters. Log servers sync each record by default.
const restateConfig = `node-name = %q
force-node-id = %d
auto-provision = %t
default-replication = 2
base-dir = %q
listen-mode = "tcp"
bind-address = %q
advertised-address = %q
disable-telemetry = true

[metadata-client]
addresses = [%s]

[ingress]
bind-address = %q

[admin]
bind-address = %q
`

// restateFormed is a query whose result contains "is-formed" once the cluster has its final shape:
// every node has joined in all roles and leads some partition, no partition is moving, and every
// log spans all nodes and has its sequencer at its partition's leader.
const restateFormed = `
with tails as (
	select * from logs
	where segment_index = (select max(segment_index) from logs l where l.log_id = logs.log_id)
), placed as (
	select leader_gen_node_id as leader from partitions join tails using (log_id)
	where v_next is null and sequencer = leader_gen_node_id and regexp_count(nodeset, 'N') = %[1]d
)
select case when
	(select count(*) from nodes where lower(metadata_server_state) = 'member') = %[1]d and
	(select count(distinct leader) from placed) = %[1]d and
	(select count(*) from placed) = (select count(*) from partitions)
then 'is-formed' else 'no' end as answer`

func newRestateNode(cfg serverConfig, _ *adder, m *meter.Meter) (_ server, err error) {
	n := &restateNode{cfg: cfg, meter: m}
	for _, addr := range []*string{&n.fabric, &n.ingress, &n.admin} {
		if *addr, err = process.FreeAddr(); err != nil {
			return nil, err
		}
	}
	if n.publicFabric, err = n.delayed(n.fabric); err != nil {
		return nil, err
	}
	n.publicIngress, err = n.delayed(n.ingress)
	return n, err
}

// delayed returns an address that leads to addr with the meter's delay, until this process exits.
func (n *restateNode) delayed(addr string) (string, error) {
	if n.meter.Delay == 0 {
		return addr, nil
	}
	proxy, err := n.meter.StartProxy(addr)
	if err != nil {
		return "", err
	}
	return proxy.Addr(), nil
}

func (n *restateNode) peerAddr() string { return n.publicFabric }

func (n *restateNode) clientAddr() string { return n.publicIngress }

func (n *restateNode) join(ctx context.Context, all []control.Peer) error {
	program, service, err := FindRestate()
	if err != nil {
		return err
	}
	var id uint64
	var addrs []string
	for _, p := range all {
		addrs = append(addrs, strconv.Quote("http://"+p.Addr))
		if p.Name == n.cfg.name {
			id = p.ID
		}
	}
	file := filepath.Join(n.cfg.dir, n.cfg.name+".toml")
	config := fmt.Sprintf(restateConfig, n.cfg.name, id, id == 1, n.cfg.dir, n.fabric, "http://"+n.publicFabric,
		strings.Join(addrs, ", "), n.ingress, n.admin)
	if err := os.WriteFile(file, []byte(config), 0o644); err != nil {
		return err
	}
	node, err := n.start(program, "--no-logo", "--config-file", file)
	if err != nil {
		return err
	}
	if id == 1 {
		if err := n.deploy(ctx, node, service, len(all)); err != nil {
			return err
		}
	}
	n.mu.Lock()
	defer n.mu.Unlock()
	n.current = control.GroupStatus{IsLeader: int(id) == len(all), Members: len(all)}
	return nil
}

// start starts a child process.
func (n *restateNode) start(program string, args ...string) (*process.Process, error) {
	p, err := process.Start(process.Spec{Name: filepath.Base(program), Program: program, Args: args})
	if err != nil {
		return nil, err
	}
	n.meter.Include(p.PID())
	n.mu.Lock()
	defer n.mu.Unlock()
	n.children = append(n.children, p)
	return p, nil
}

// deploy starts and registers the service, and waits until the cluster has formed.
func (n *restateNode) deploy(ctx context.Context, node *process.Process, program string, nodes int) error {
	ctx, cancel := context.WithTimeout(ctx, RestateStartTimeout)
	defer cancel()
	service, err := n.start(program)
	if err != nil {
		return err
	}
	if err := service.AwaitStart(ctx, RestateStartTimeout); err != nil {
		return err
	}
	register := func() error {
		return n.post(ctx, "/deployments", map[string]string{"uri": "http://" + service.FirstLine()}, new(any))
	}
	for _, step := range []func() error{register, func() error { return n.checkFormed(ctx, nodes) }} {
		for err := step(); err != nil; err = step() {
			if node.Exited() {
				return node.ExitError()
			}
			if pauseErr := cli.Pause(ctx, 500*time.Millisecond); pauseErr != nil {
				return errors.Join(pauseErr, err)
			}
		}
	}
	return nil
}

// checkFormed runs restateFormed. Only the cluster controller has its tables. The wrappers have the
// same first field as that service's messages, and the result is in Arrow's format.
func (n *restateNode) checkFormed(ctx context.Context, nodes int) error {
	conn, err := grpc.NewClient("passthrough:///"+n.fabric, InsecureCredentials)
	if err != nil {
		return err
	}
	defer conn.Close()
	stream, err := conn.NewStream(ctx, &grpc.StreamDesc{ServerStreams: true},
		"/restate.cluster_ctrl.ClusterCtrlSvc/Query")
	if err != nil {
		return err
	}
	if err := stream.SendMsg(wrapperspb.String(fmt.Sprintf(restateFormed, nodes))); err != nil {
		return err
	}
	for {
		var part wrapperspb.BytesValue
		if err := stream.RecvMsg(&part); err != nil {
			return fmt.Errorf("the cluster has not formed: %w", err)
		}
		if bytes.Contains(part.GetValue(), []byte("is-formed")) {
			return nil
		}
	}
}

// post calls the admin API with JSON.
func (n *restateNode) post(ctx context.Context, path string, in, out any) error {
	body, err := json.Marshal(in)
	if err != nil {
		return err
	}
	request, err := http.NewRequestWithContext(ctx, http.MethodPost, "http://"+n.admin+path, bytes.NewReader(body))
	if err != nil {
		return err
	}
	request.Header.Set("Content-Type", "application/json")
	request.Header.Set("Accept", "application/json")
	response, err := http.DefaultClient.Do(request)
	if err != nil {
		return err
	}
	defer response.Body.Close()
	if body, err = io.ReadAll(response.Body); err != nil {
		return err
	}
	if response.StatusCode >= http.StatusMultipleChoices {
		return fmt.Errorf("POST %s: %s: %s", path, response.Status, body)
	}
	return json.Unmarshal(body, out)
}

func (n *restateNode) totals(ctx context.Context) (total control.State, err error) {
	var result struct{ Rows []struct{ State string } }
	query := map[string]string{"query": "select value_utf8 as state from state"}
	if err := n.post(ctx, "/query", query, &result); err != nil {
		return total, err
	}
	for _, row := range result.Rows {
		var s control.State
		if err := json.Unmarshal([]byte(row.State), &s); err != nil {
			return total, err
		}
		total.Adds += s.Adds
		total.Sum += s.Sum
	}
	return total, nil
}

func (n *restateNode) serve(ctx context.Context, _ net.Listener) error {
	<-ctx.Done()
	n.mu.Lock()
	defer n.mu.Unlock()
	for _, p := range n.children {
		p.KillAndWait()
	}
	return nil
}

func (n *restateNode) status() control.GroupStatus {
	n.mu.Lock()
	defer n.mu.Unlock()
	return n.current
}

func (n *restateNode) state() control.State { return control.State{} }
