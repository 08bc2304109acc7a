package main

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"time"

	"google.golang.org/grpc"

	"github.com/understudy-rpc/understudy/internal/testutil/process"
	"github.com/understudy-rpc/understudy/server/client"
	"github.com/understudy-rpc/understudy/test/harness/demo"
	"github.com/understudy-rpc/understudy/test/harness/etcdnode"
	"github.com/understudy-rpc/understudy/test/harness/s3proc"
	"github.com/understudy-rpc/understudy/transport"
)

const (
	archiveURL   = "s3://" + s3proc.Bucket + "/prod"
	awaitTimeout = time.Minute
)

var replicaNames = []string{"a", "b", "c"}

// A site is what a disaster destroys: etcd, the replicas and their disks. It runs the programs
// exchange and understudyctl from the PATH.
type site struct {
	dir      string
	archive  string            // the location with which processes start
	addrs    map[string]string // of "etcd", and of each replica's client port
	etcd     *etcdnode.Node    // nil while it is destroyed
	replicas map[string]*process.Process
	release  string // if not empty, the processes run this argument of serve instead of exchange
}

// newSite returns the site that understudyctl uses.
func newSite(dir string) (*site, error) {
	s, err := newSideSite(dir)
	if err != nil {
		return nil, err
	}
	return s, os.Setenv("UNDERSTUDY_ETCD", s.addrs["etcd"])
}

// newSideSite returns a site with addresses of its own, and leaves the environment unchanged.
func newSideSite(dir string) (s *site, err error) {
	s = &site{dir: dir, archive: archiveURL, addrs: map[string]string{}, replicas: map[string]*process.Process{}}
	for _, name := range append([]string{"etcd"}, replicaNames...) {
		if s.addrs[name], err = process.FreeAddr(); err != nil {
			return nil, err
		}
	}
	return s, nil
}

// copyTo stops the site, copies the disks of etcd and of the replicas to dir, and starts the site
// again. It returns the copy, which is not running, and has the same archive.
func (s *site) copyTo(ctx context.Context, dir string) (*site, error) {
	for _, p := range s.replicas {
		if err := p.Terminate(); err != nil {
			return nil, err
		}
	}
	for _, p := range s.replicas {
		<-p.Done
	}
	err := s.etcd.Stop()
	s.etcd = nil
	if err != nil {
		return nil, err
	}

	if err := os.CopyFS(dir, os.DirFS(s.dir)); err != nil {
		return nil, err
	}

	// A registration can outlast its replica, and would lead the copy's clients to this site.
	for _, name := range replicaNames {
		if s.addrs[name], err = process.FreeAddr(); err != nil {
			return nil, err
		}
	}
	if err := s.startEtcd(ctx); err != nil {
		return nil, err
	}
	if err := s.startReplicas(replicaNames...); err != nil {
		return nil, err
	}
	if _, err := awaitHealthy(ctx); err != nil {
		return nil, err
	}

	copied, err := newSideSite(dir)
	if err != nil {
		return nil, err
	}
	copied.archive = s.archive
	copied.release = s.release
	return copied, nil
}

func (s *site) startEtcd(ctx context.Context) (err error) {
	s.etcd, err = etcdnode.Start(ctx, etcdnode.Config{Listen: s.addrs["etcd"], Dir: filepath.Join(s.dir, "etcd")})
	return err
}

func (s *site) startReplicas(names ...string) error {
	for _, name := range names {
		p, err := s.start(name, "-name", name, "-insecure", "-listen", s.addrs[name], "-peers", "127.0.0.1:0",
			"-etcd", s.addrs["etcd"], "-monitoring", "off", "-journal", filepath.Join(s.dir, "journals", name),
			"-archive", s.archive)
		if err != nil {
			return err
		}
		s.replicas[name] = p
	}
	return nil
}

// start starts the service's program.
func (s *site) start(name string, args ...string) (*process.Process, error) {
	if s.release == "" {
		return process.Start(process.Spec{Name: name, Program: "exchange", Args: args})
	}
	return process.Start(process.Spec{Name: name, Args: append([]string{"serve", s.release}, args...)})
}

// create starts etcd and a new group.
func (s *site) create(ctx context.Context) error {
	if err := s.startEtcd(ctx); err != nil {
		return err
	}
	if _, err := shell(ctx, "understudyctl create exchange"); err != nil {
		return err
	}
	if err := s.startReplicas(replicaNames...); err != nil {
		return err
	}
	_, err := awaitHealthy(ctx)
	return err
}

// restore calls command, which restores the group, and starts the replicas while it waits. It
// returns the ID of the new group.
func (s *site) restore(ctx context.Context, command func() error) (id string, _ error) {
	restored := make(chan error, 1)
	go func() { restored <- command() }()

	err := await(ctx, func() error {
		out, _ := shell(ctx, "understudyctl status exchange") // it fails because there is no primary
		return demo.ErrorIf(!strings.Contains(out, "group exchange ("), "the group's name is not reserved")
	})
	if err != nil {
		return "", err
	}
	if err := s.startReplicas(replicaNames...); err != nil {
		return "", err
	}
	if err := <-restored; err != nil {
		return "", err
	}

	st, err := awaitHealthy(ctx)
	return st.ID, err
}

// destroyReplicas kills all replicas at once, and deletes their disks.
func (s *site) destroyReplicas() error {
	for _, p := range s.replicas {
		p.Kill()
	}
	for _, p := range s.replicas {
		<-p.Done
	}
	return os.RemoveAll(filepath.Join(s.dir, "journals"))
}

// destroy ends every process, and deletes every disk.
func (s *site) destroy() error {
	err := s.destroyReplicas()
	if s.etcd != nil {
		err = errors.Join(err, s.etcd.Stop())
		s.etcd = nil
	}
	return errors.Join(err, os.RemoveAll(s.dir))
}

// killPrimary kills and restarts the primary, and waits until it has rejoined.
func (s *site) killPrimary(ctx context.Context) error {
	st, err := awaitHealthy(ctx)
	if err != nil {
		return err
	}

	fmt.Println("killing the primary", st.Primary)
	s.replicas[st.Primary].KillAndWait()
	if err := s.startReplicas(st.Primary); err != nil {
		return err
	}
	_, err = awaitHealthy(ctx)
	return err
}

func (s *site) dial() (*grpc.ClientConn, error) {
	config := client.Config{Etcd: s.addrs["etcd"], Insecure: true}
	return config.Dial("exchange", client.WithTransportOptions(transport.WithLogger(demo.Logger(os.Stderr, false))))
}

// groupStatus is a part of the output of understudyctl status.
type groupStatus struct{ ID, Primary string }

func awaitHealthy(ctx context.Context) (st groupStatus, _ error) {
	err := await(ctx, func() error {
		out, err := shell(ctx, "understudyctl status exchange --expect 3 --output json")
		if err != nil {
			return err
		}
		return json.Unmarshal([]byte(out), &st)
	})
	return st, err
}

// await is like process.Poll for a check that starts a process, and so must not run as often.
func await(ctx context.Context, check func() error) error {
	return process.Poll(ctx, awaitTimeout, func() error {
		err := check()
		if err != nil {
			time.Sleep(300 * time.Millisecond)
		}
		return err
	})
}

// shell runs a command, and returns its standard output.
func shell(ctx context.Context, command string) (string, error) {
	cmd := exec.CommandContext(ctx, "sh", "-c", "exec "+command)
	var stderr strings.Builder
	cmd.Stderr = &stderr
	out, err := cmd.Output()
	if err != nil {
		err = fmt.Errorf("%s: %w\n%s%s", command, err, out, &stderr)
	}
	return string(out), err
}
