package server

import (
	"fmt"
	"maps"
	"os"
	"slices"
	"strings"
	"sync"

	"google.golang.org/grpc"
	"google.golang.org/protobuf/encoding/protojson"
	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/reflect/protoreflect"
	"google.golang.org/protobuf/reflect/protoregistry"
	"google.golang.org/protobuf/types/dynamicpb"

	"github.com/understudy-rpc/understudy/election"
	"github.com/understudy-rpc/understudy/election/memory"
	pb "github.com/understudy-rpc/understudy/proto/understudy/v1"
	"github.com/understudy-rpc/understudy/replica"
	"github.com/understudy-rpc/understudy/server/client"
	"github.com/understudy-rpc/understudy/server/internal/settings"
)

const banner = `%[1]s serves on %[2]s, process %[3]d
It is not replicated, and loses its state when it stops. Try:
  understudyctl call --seeds %[2]s %[1]s %[4]s
Go clients need: UNDERSTUDY_DEV=true UNDERSTUDY_SEEDS=%[2]s
`

// isStandalone reports whether the replica is its own store; see Config.
func (c Config) isStandalone() bool { return c.Dev && !settings.Common(c.Config).HasStore() }

// makeStandalone configures the replica to run alone, for go run . -dev without etcd. It gives the
// replica a store in memory, and makes it print its address and a call to try once it serves.
func (n *Node) makeStandalone() {
	c := &n.config
	o := &n.options

	// No command could reach the store to assign slots, so a shard would refuse every call.
	o.problems.AddIf(c.Shard != "",
		"-shard needs a store that other processes can reach; remove it, or run understudyctl dev and set -etcd")

	outside := *c // the configuration without the new store
	store := memory.NewStore()
	c.Store = store
	c.Seeds = "" // they are only for Dial

	// The new store has only this service. Others are at the seeds, or in the development etcd.
	o.dial = func(service string, opts ...client.Option) (*grpc.ClientConn, error) {
		if service == c.Service {
			return c.Dial(service, opts...)
		}
		return outside.Dial(service, opts...)
	}

	// The program's options are written for production. With them the replica may wait for backups
	// or for understudyctl create, and neither can reach this store. So let it serve alone, and
	// allow the group's creation, as that command would.
	o.replica = append(o.replica, replica.WithMinInSync(1))
	_ = store.Open(c.Service, election.Config{}).AllowCreate(n.closing) // openReplica reports an invalid name

	// A start hook must not block, so a goroutine waits until the replica is ready. It takes the
	// address from the replica's registration, which has the actual port.
	var printing sync.WaitGroup
	n.onRelease(printing.Wait)
	o.hooks = append(o.hooks, func(r *replica.Replica, s *grpc.Server) {
		call := suggestCall(slices.Sorted(maps.Keys(s.GetServiceInfo())))
		printing.Go(func() {
			if r.Ready(n.closing) != nil { // Serve returns the cause
				return
			}
			if self, ok := store.State(c.Service).Replica(c.Name); ok {
				fmt.Fprintf(o.banner, banner, c.Service, self.Addr, os.Getpid(), call)
			}
		})
	})
}

// suggestCall returns the method and the request for understudyctl call. It selects the first unary
// method that clients may call, and returns placeholders if the descriptors have none.
func suggestCall(services []string) string {
	services = slices.DeleteFunc(services, isLibraryService)
	for _, name := range services {
		found, _ := protoregistry.GlobalFiles.FindDescriptorByName(protoreflect.FullName(name))
		service, ok := found.(protoreflect.ServiceDescriptor)
		if !ok {
			continue
		}

		for i := range service.Methods().Len() {
			m := service.Methods().Get(i)
			isInternal, _ := proto.GetExtension(m.Options(), pb.E_Internal).(bool)
			if isInternal || m.IsStreamingClient() || m.IsStreamingServer() {
				continue
			}

			method := string(m.Name())
			if len(services) > 1 { // another service may have a method of that name
				method = name + "/" + method
			}
			return fmt.Sprintf("%s '%s'", method, sampleRequest(m.Input()))
		}
	}
	return "METHOD '{}'"
}

// isLibraryService reports whether name is a service of gRPC or of Understudy, and not the user's.
func isLibraryService(name string) bool {
	return strings.HasPrefix(name, "grpc.health.") || isReflectionService(name) ||
		strings.HasPrefix(name, "understudy.v1.")
}

// sampleRequest returns a message in JSON. It fills the strings, because a key is usually one.
func sampleRequest(desc protoreflect.MessageDescriptor) string {
	request := dynamicpb.NewMessage(desc)
	for i := range desc.Fields().Len() {
		field := desc.Fields().Get(i)
		if field.Kind() == protoreflect.StringKind && !field.IsList() {
			request.Set(field, protoreflect.ValueOfString("test"))
		}
	}

	text, err := protojson.Marshal(request)
	if err != nil {
		return "{}"
	}
	return string(text)
}
