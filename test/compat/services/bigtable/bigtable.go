// Package bigtable replicates the unmodified Bigtable emulator, bttest. Its state is private, so
// every replica runs the writing handlers, and replicas join by log replay.
//
// bttest 1.60.0 has no hook for its clock. A mutation with ServerTime therefore stores another time
// on each replica, which understudyctl compare reports; send explicit timestamps. The reply of
// ReadModifyWriteRow has the replica's time, so after one such call no replica can join, as
// Status.JoinFailure reports. bttest also applies garbage collection rules in a background
// goroutine, at different times on each replica, and the tests set none.
package bigtable

import (
	"reflect"

	"cloud.google.com/go/bigtable/admin/apiv2/adminpb"
	"cloud.google.com/go/bigtable/apiv2/bigtablepb"
	"cloud.google.com/go/bigtable/bttest"
	"google.golang.org/grpc"
	"google.golang.org/grpc/test/bufconn"

	"github.com/understudy-rpc/understudy/replica"
)

// Options declares the emulator's reads and streams.
func Options() []replica.Option {
	const data, admin = "/google.bigtable.v2.Bigtable/", "/google.bigtable.admin.v2.BigtableTableAdmin/"
	opts := []replica.Option{
		replica.WithOrdered(data + "MutateRows"),
		replica.WithReadOnly(data+"PingAndWarm", data+"GetClientConfiguration", admin+"ListTables", admin+"GetTable"),
		replica.WithIncomingMetadata("bigtable-features"),
	}
	for _, stream := range bigtablepb.Bigtable_ServiceDesc.Streams {
		if stream.StreamName != "MutateRows" { // the others read, or are not implemented
			opts = append(opts, replica.WithReadOnly(data+stream.StreamName))
		}
	}
	return opts
}

// service has the emulator's handlers, and its Close method for replica.LogReplay.
type service struct {
	bigtablepb.BigtableServer
	adminpb.BigtableTableAdminServer
	*bttest.Server
}

// Register registers a new, empty emulator.
func Register(s grpc.ServiceRegistrar) {
	unused := bufconn.Listen(1)
	defer unused.Close() // the emulator's Close blocks while its listener is open
	srv, err := bttest.NewServerWithListener(unused)
	if err != nil {
		panic(err)
	}
	// bttest creates its own grpc.Server, and does not export the handlers.
	field := reflect.ValueOf(srv).Elem().FieldByName("s")
	handlers := reflect.NewAt(field.Type().Elem(), field.UnsafePointer()).Interface()
	impl := &service{handlers.(bigtablepb.BigtableServer), handlers.(adminpb.BigtableTableAdminServer), srv}
	bigtablepb.RegisterBigtableServer(s, impl)
	adminpb.RegisterBigtableTableAdminServer(s, impl)
}
