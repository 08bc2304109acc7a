package main

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"strings"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/metadata"
	reflectionpb "google.golang.org/grpc/reflection/grpc_reflection_v1"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/reflect/protodesc"
	"google.golang.org/protobuf/reflect/protoreflect"
	"google.golang.org/protobuf/types/descriptorpb"
	"google.golang.org/protobuf/types/dynamicpb"

	"github.com/understudy-rpc/understudy/election"
	"github.com/understudy-rpc/understudy/internal/dial"
	"github.com/understudy-rpc/understudy/internal/inspect"
	"github.com/understudy-rpc/understudy/internal/wire"
	pb "github.com/understudy-rpc/understudy/proto/understudy/v1"
)

// remoteMethod is a method whose descriptor comes from a replica.
type remoteMethod struct {
	name  string // as in gRPC
	desc  protoreflect.MethodDescriptor
	types *dynamicpb.Types
}

// errNoReflection means that a client port did not describe its services.
var errNoReflection = errors.New("cannot list the methods")

// findMethod asks the primaries of a service for a method's descriptor until one responds. It
// prefers gRPC reflection, with the given headers, because the peer port admits only operators.
func (g *group) findMethod(ctx context.Context, name string, headers metadata.MD) (m *remoteMethod, _ error) {
	if len(g.seeds) > 0 {
		return g.findMethodAtSeeds(ctx, name, headers)
	}

	s := &liveSource{group: g}
	attempt := 0
	defer s.close()
	err := s.visit(ctx, func(owners []string, inspect inspectFunc) (err error) {
		req := &pb.InspectRequest{Method: name, Group: g.name}
		if groups := slices.Compact(slices.Sorted(slices.Values(owners))); len(groups) > 0 {
			req.Group = groups[attempt%len(groups)]
		}
		attempt++
		primary, err := s.locate(ctx, req.Group)
		if err != nil {
			return err
		}
		m, err = g.reflectMethod(ctx, primary, name, headers)
		if !errors.Is(err, errNoReflection) {
			return err
		}
		resp, err := inspect(req)
		if err != nil {
			return err
		}
		set := new(descriptorpb.FileDescriptorSet)
		if err := proto.Unmarshal(resp.GetMethodFiles(), set); err != nil {
			return err
		}
		m, err = newRemoteMethod(resp.GetMethod(), set)
		return err
	})
	return m, err
}

// findMethodAtSeeds asks each seed in turn. It cannot use the peer port, which seeds do not reveal.
func (g *group) findMethodAtSeeds(ctx context.Context, name string, headers metadata.MD) (*remoteMethod, error) {
	var errs []error
	for _, addr := range g.seeds {
		// A frozen seed must leave time for the others.
		attempt, cancel := context.WithTimeout(ctx, g.timeout/time.Duration(len(g.seeds)))
		seed := election.Replica{Member: election.Member{Name: "the seed"}, Addr: addr}
		m, err := g.reflectMethod(attempt, seed, name, headers)
		cancel()
		if !errors.Is(err, errNoReflection) {
			return m, err
		}
		errs = append(errs, err)
	}
	return nil, errors.Join(errs...)
}

func newRemoteMethod(fullName string, set *descriptorpb.FileDescriptorSet) (*remoteMethod, error) {
	files, err := protodesc.FileOptions{AllowUnresolvable: true}.NewFiles(set)
	if err != nil {
		return nil, err
	}
	found, _ := files.FindDescriptorByName(inspect.MethodName(fullName))
	desc, ok := found.(protoreflect.MethodDescriptor)
	if !ok {
		return nil, fmt.Errorf("the replica's descriptors do not define %s", fullName)
	}
	return &remoteMethod{fullName, desc, dynamicpb.NewTypes(files)}, nil
}

// reflectMethod looks up a method at the client port of r.
func (g *group) reflectMethod(
	ctx context.Context, r election.Replica, name string, headers metadata.MD,
) (*remoteMethod, error) {
	if err := g.checkPlaintext(r, r.Addr); err != nil {
		return nil, err
	}
	conn, err := grpc.NewClient(dial.Target(r.Addr), grpc.WithTransportCredentials(g.clientCredentials()),
		grpc.WithAuthority(g.name), grpc.WithNoProxy(), grpc.WithMaxHeaderListSize(wire.MaxHeaderListSize),
		g.dialOption(r))
	if err != nil {
		return nil, err
	}
	defer conn.Close()
	methods, set, err := listMethods(metadata.NewOutgoingContext(ctx, headers), conn)
	if err != nil {
		if mismatch := g.checkTLSMismatch(ctx, r, r.Addr, err); mismatch != nil {
			return nil, mismatch
		}
		return nil, fmt.Errorf("%w at %s: %s", errNoReflection, r.Addr, oneLine(status.Convert(err).Message()))
	}
	fullName, err := inspect.MatchMethod(methods, name)
	if err != nil {
		return nil, errors.New(status.Convert(err).Message())
	}
	return newRemoteMethod(fullName, set)
}

// listMethods returns the full names of a server's methods, and the files that define them. It
// omits gRPC's own services, so that a name such as Watch does not match the health service.
func listMethods(
	ctx context.Context, conn *grpc.ClientConn,
) (methods []string, _ *descriptorpb.FileDescriptorSet, _ error) {
	stream, err := reflectionpb.NewServerReflectionClient(conn).ServerReflectionInfo(ctx)
	if err != nil {
		return nil, nil, err
	}
	ask := func(req *reflectionpb.ServerReflectionRequest) (*reflectionpb.ServerReflectionResponse, error) {
		_ = stream.Send(req) // Recv returns the cause
		resp, err := stream.Recv()
		if failure := resp.GetErrorResponse(); failure != nil {
			return nil, errors.New(failure.GetErrorMessage())
		}
		return resp, err
	}
	list, err := ask(&reflectionpb.ServerReflectionRequest{
		MessageRequest: &reflectionpb.ServerReflectionRequest_ListServices{}})
	if err != nil {
		return nil, nil, err
	}
	set := new(descriptorpb.FileDescriptorSet)
	for _, service := range list.GetListServicesResponse().GetService() {
		name := service.GetName()
		if isLibraryService(name) {
			continue
		}
		resp, err := ask(&reflectionpb.ServerReflectionRequest{
			MessageRequest: &reflectionpb.ServerReflectionRequest_FileContainingSymbol{FileContainingSymbol: name}})
		if err != nil {
			return nil, nil, err
		}
		if err := addFiles(set, resp.GetFileDescriptorResponse().GetFileDescriptorProto()); err != nil {
			return nil, nil, err
		}
		methods = append(methods, methodsOf(set, name)...)
	}
	return methods, set, nil
}

func isLibraryService(name string) bool {
	return strings.HasPrefix(name, "grpc.health.") || strings.HasPrefix(name, "grpc.reflection.") ||
		strings.HasPrefix(name, "understudy.v1.")
}

// addFiles adds the encoded files that set lacks.
func addFiles(set *descriptorpb.FileDescriptorSet, encoded [][]byte) error {
	for _, b := range encoded {
		file := new(descriptorpb.FileDescriptorProto)
		if err := proto.Unmarshal(b, file); err != nil {
			return err
		}
		isSame := func(other *descriptorpb.FileDescriptorProto) bool { return other.GetName() == file.GetName() }
		if !slices.ContainsFunc(set.File, isSame) {
			set.File = append(set.File, file)
		}
	}
	return nil
}

// methodsOf returns the full names of a service's methods.
func methodsOf(set *descriptorpb.FileDescriptorSet, service string) (methods []string) {
	for _, file := range set.File {
		for _, s := range file.GetService() {
			if string(protoreflect.FullName(file.GetPackage()).Append(protoreflect.Name(s.GetName()))) != service {
				continue
			}
			for _, m := range s.GetMethod() {
				methods = append(methods, "/"+service+"/"+m.GetName())
			}
		}
	}
	return methods
}
