package mirror

import (
	"context"
	"errors"
	"fmt"
	"io"
	"slices"
	"strings"

	"google.golang.org/grpc"

	"github.com/understudy-rpc/understudy/election/memory"
	"github.com/understudy-rpc/understudy/interceptor"
	"github.com/understudy-rpc/understudy/internal/checkpoint"
	"github.com/understudy-rpc/understudy/internal/replay"
	"github.com/understudy-rpc/understudy/replica"
)

// release is the service's code, with which a mirror or an export executes the log.
type release struct {
	replay.Service
	name     string // of the service
	kind     replica.Kind
	register func(grpc.ServiceRegistrar)
	options  options
	schema   schema
}

// newRelease reads the service's description, such as its group name and its tables, from a
// temporary replica. It returns the errors of replica.New, and an error for a service without
// tables or an unknown excluded table.
func newRelease(name string, kind replica.Kind, register func(grpc.ServiceRegistrar), o options) (*release, error) {
	r := &release{name: name, kind: kind, register: register, options: o}
	process, hooks, err := r.newReplica()
	if err != nil {
		return nil, err
	}
	if err := process.Stop(context.Background()); err != nil {
		return nil, err
	}

	r.Service = hooks.Service
	if r.Tables == nil {
		return nil, errors.New("the service has no tables, and so no rows; declare its state with replica.Tables")
	}

	if r.schema, err = newSchema(r.Tables, o); err != nil {
		return nil, err
	}
	return r, nil
}

// Check returns the error with which [Run] would refuse a service, or else the name of the shard
// that the options select. The name is empty for an unsharded service.
//
// Unstable: this serves Understudy's own packages and tests, and may change in any release.
func Check(service string, kind replica.Kind, opts ...Option) (shard string, err error) {
	r, err := newRelease(service, kind, nil, newOptions(opts))
	if err != nil {
		return "", err
	}

	// The group's name is SERVICE or SERVICE.SHARD.
	return strings.TrimPrefix(strings.TrimPrefix(r.Group, service), "."), nil
}

// newReplica returns a replica that never serves, and so opens no port and contacts no store. The
// hooks give access to the replica's executor.
func (r *release) newReplica() (*replica.Replica, *replay.Hooks, error) {
	hooks := new(replay.Hooks)
	opts := slices.Concat(r.options.replica, []replica.Option{
		replica.WithName("mirror"), replica.WithStore(memory.NewStore()), replica.WithLogger(r.options.log),
	})
	process, err := replica.New(replay.NewContext(context.Background(), hooks), "etcd:///"+r.name, r.kind, opts...)
	return process, hooks, err
}

// state is an instance of the service that has restored a snapshot file.
type state struct {
	replay.File
	process *replica.Replica
	server  *grpc.Server
}

// open restores the checkpoint of a file. The caller must close the result.
func (r *release) open(file *io.SectionReader) (*state, error) {
	process, hooks, err := r.newReplica()
	if err != nil {
		return nil, err
	}

	s := &state{process: process, server: grpc.NewServer(interceptor.ServerOptions(process)...)}
	r.register(process.Registrar(s.server))
	if s.File, err = hooks.OpenFile(s.server, file); err != nil {
		s.close()
		return nil, err
	}
	return s, nil
}

// close frees the state. s may be nil.
func (s *state) close() {
	if s == nil {
		return
	}

	if s.File != nil { // nil if open has failed
		s.Close()
	}
	s.server.Stop()
	_ = s.process.Stop(context.Background()) // the replica has never served, so it has nothing to hand over
}

// checkOutput returns an error if the output of a step differs from the primary's.
func checkOutput(step replay.Step) error {
	if step.Difference == "" {
		return nil
	}
	return fmt.Errorf("the output of %s differs from the primary's: %s", step.Method, step.Difference)
}

// newSpool returns a temporary file for a snapshot. A snapshot holds the group's secret, so the
// spool unlinks the file at once.
func newSpool() *checkpoint.Spool {
	const maxMemory = 1 << 20
	return checkpoint.NewSpool("", maxMemory, nil)
}
