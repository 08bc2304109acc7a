//go:build unix

package cluster

import (
	"context"
	"errors"
	"strings"
	"time"

	clientv3 "go.etcd.io/etcd/client/v3"
	"google.golang.org/grpc"
	"google.golang.org/grpc/credentials/insecure"

	"github.com/understudy-rpc/understudy/election"
	"github.com/understudy-rpc/understudy/internal/restore"
	"github.com/understudy-rpc/understudy/internal/wire"
	pb "github.com/understudy-rpc/understudy/proto/understudy/v1"
)

// Endpoints returns the addresses of the etcd nodes, separated by commas.
func (c *Cluster) Endpoints() string {
	var addrs []string
	for _, e := range c.Etcds {
		addrs = append(addrs, e.Addr())
	}
	return strings.Join(addrs, ",")
}

// Group reads the group's record from etcd.
func (c *Cluster) Group() election.State {
	c.t.Helper()
	ctx, cancel := context.WithTimeout(c.ctx, 10*time.Second)
	defer cancel()
	s, err := c.store.Read(ctx)
	if err != nil {
		c.t.Fatal(err)
	}
	return s
}

// ReserveGroup reserves the group's name in an empty etcd as the successor of the group discards,
// and returns the placeholder's ID.
func (c *Cluster) ReserveGroup(discards uint64) uint64 {
	c.t.Helper()
	id, err := restore.Reservation{Protocol: wire.Protocol, Discards: discards}.Create(c.ctx, c.store, c.Group())
	if err != nil {
		c.t.Fatal(err)
	}
	return id
}

// ReplaceGroup waits until the named replica is registered, and makes it discard the group with the
// given ID and create a new one.
func (c *Cluster) ReplaceGroup(name string, id uint64) {
	c.t.Helper()
	var r election.Replica
	c.Poll(name+" is registered", func() (ok bool) {
		r, ok = c.Group().Replica(name)
		return ok
	})
	conn, err := grpc.NewClient(r.PeerAddr, grpc.WithTransportCredentials(insecure.NewCredentials()))
	if err != nil {
		c.t.Fatal(err)
	}
	defer conn.Close()
	req := &pb.ReplaceGroupRequest{Group: group, Replaces: id}
	if _, err := pb.NewAdminClient(conn).ReplaceGroup(c.ctx, req); err != nil {
		c.t.Fatal(err)
	}
}

// DeleteKeys deletes the group's keys.
func (c *Cluster) DeleteKeys() {
	c.t.Helper()
	c.record("the group's keys are deleted")
	ctx, cancel := context.WithTimeout(c.ctx, 10*time.Second)
	defer cancel()
	if _, err := c.etcd.Delete(ctx, "/understudy/"+group+"/", clientv3.WithPrefix()); err != nil {
		c.t.Fatal(err)
	}
}

// Revision returns etcd's current revision.
func (c *Cluster) Revision() int64 { return c.advance(0) }

// BumpRevision raises etcd's revision above seen, as an operator must after a restore.
func (c *Cluster) BumpRevision(seen int64) {
	c.t.Helper()
	for c.advance(1) <= seen {
	}
}

// advance performs the given number of writes and returns etcd's revision.
func (c *Cluster) advance(times int) (revision int64) {
	c.t.Helper()
	ctx, cancel := context.WithTimeout(c.ctx, 10*time.Second)
	defer cancel()
	got, err := c.etcd.Get(ctx, "/restored")
	if err != nil {
		c.t.Fatal(err)
	}
	revision = got.Header.Revision
	for range times {
		put, err := c.etcd.Put(ctx, "/restored", "")
		if err != nil {
			c.t.Fatal(err)
		}
		revision = put.Header.Revision
	}
	return revision
}

// BackUpEtcd kills etcd, copies its data and restarts it. It returns the path of the copy.
func (c *Cluster) BackUpEtcd() (copied string) {
	c.t.Helper()
	c.Etcd.Kill()
	copied = c.Etcd.Save()
	c.Etcd.Restart()
	return copied
}

// ReplaceEtcdData restarts etcd from a backup, or empty if data is "". It returns a backup of the
// previous data.
func (c *Cluster) ReplaceEtcdData(data string) (previous string) {
	c.t.Helper()
	c.record("etcd's data is replaced")
	c.Etcd.Kill()
	previous = c.Etcd.Save()
	if data == "" {
		c.Etcd.Wipe()
	} else {
		c.Etcd.Load(data)
	}
	c.Etcd.Restart()
	return previous
}

// EtcdPassword is the password of etcd's root user after EnableAuth.
const EtcdPassword = "secret"

// EnableAuth makes etcd require a password, which it checks at the default bcrypt cost.
func (c *Cluster) EnableAuth() {
	c.t.Helper()
	_, addErr := c.etcd.UserAdd(c.ctx, "root", EtcdPassword)
	_, grantErr := c.etcd.UserGrantRole(c.ctx, "root", "root")
	_, err := c.etcd.AuthEnable(c.ctx)
	if err := errors.Join(addErr, grantErr, err); err != nil {
		c.t.Fatal(err)
	}
}
