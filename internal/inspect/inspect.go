// Package inspect answers an operator's questions about the data of a replica or a snapshot file.
package inspect

import (
	"cmp"
	"slices"
	"strings"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/reflect/protodesc"
	"google.golang.org/protobuf/reflect/protoreflect"
	"google.golang.org/protobuf/reflect/protoregistry"
	"google.golang.org/protobuf/types/descriptorpb"

	"github.com/understudy-rpc/understudy/internal/slot"
	"github.com/understudy-rpc/understudy/internal/tables"
	pb "github.com/understudy-rpc/understudy/proto/understudy/v1"
)

// A page ends at MaxRows, or with the row that takes it to maxBytes.
const (
	MaxRows  = 1000
	maxBytes = 1 << 20
)

var errSlots = status.Error(codes.Unavailable,
	"understudy: the group does not own the requested slots; see understudyctl shards list")

// Read implements Admin.Inspect for the given rows and schema record. Errors are statuses.
func Read(db *tables.DB, record *pb.Schema, req *pb.InspectRequest) (*pb.InspectResponse, error) {
	resp := &pb.InspectResponse{Schema: record}
	if req.GetMethod() != "" {
		return resp, describeMethod(resp, req.GetMethod())
	}
	rows := db.Capture()
	slots := slot.All()
	if req.GetSlots() != nil {
		*slots = slot.Set{}
		copy(slots[:], req.GetSlots().GetWords())
		for id := range slots.All() {
			if rows.Owned != nil && !rows.Owned.Has(id) {
				return nil, errSlots
			}
		}
	}
	slotsOf := func(table string) *slot.Set {
		if tables.IsGroupTable(table) {
			return slot.All()
		}
		return slots
	}
	var names []string
	for _, t := range record.GetTables() {
		names = append(names, t.GetName())
	}
	switch table, key := req.GetTable(), string(req.GetKey()); {
	case table == "":
		sizes, owned := db.TableSizes(slots)
		if req.GetSlots() != nil && owned != rows.Owned { // a slot may have left since the check above
			return nil, errSlots
		}
		for _, name := range names {
			resp.Sizes = append(resp.Sizes, &pb.InspectResponse_TableSize{
				Table: name, Rows: uint64(sizes[name].Rows), Bytes: uint64(sizes[name].Bytes),
			})
		}
	case !slices.Contains(names, table):
		return nil, status.Errorf(codes.NotFound, "understudy: the group has no table %.200q; it has %s",
			table, strings.Join(names, ", "))
	case req.GetExact():
		if value := rows.Get(table, key); value != nil && slotsOf(table).Has(slot.Of(key)) {
			resp.Rows = append(resp.Rows, &pb.InspectResponse_Row{Key: req.GetKey(), Value: value})
		}
	default:
		if err := tables.CheckBound(key, string(req.GetAfter())); err != nil {
			return nil, status.Errorf(codes.InvalidArgument, "understudy: invalid scan of table %q: %v", table, err)
		}
		limit := int(min(cmp.Or(req.GetLimit(), MaxRows), MaxRows))
		size := 0
		for key, value := range rows.Rows(table, slotsOf(table), key, string(req.GetAfter())) {
			resp.More = len(resp.Rows) == limit || size >= maxBytes
			if resp.More {
				break
			}
			resp.Rows = append(resp.Rows, &pb.InspectResponse_Row{Key: []byte(key), Value: value})
			size += len(key) + len(value)
		}
	}
	// The rows of a suspended or ceded slot can be read, but their absence proves nothing.
	if r := (tables.Row{Table: req.GetTable(), Key: string(req.GetKey())}); r.Key != "" && len(resp.Rows) == 0 &&
		!r.IsIn(rows.Owned) {
		return nil, status.Errorf(codes.FailedPrecondition,
			"understudy: table %q: key %.200q belongs to another shard", r.Table, r.Key)
	}
	return resp, nil
}

// HasName reports whether name is a method's full name, or that without its package or service.
func HasName(full, name string) bool {
	return full == name || strings.HasSuffix(full, "/"+name) || strings.HasSuffix(full, "."+name)
}

// MatchMethod returns the one full name among all that equals name or ends with it. Otherwise it
// fails with NotFound.
func MatchMethod(all []string, name string) (string, error) {
	var matches []string
	for _, full := range all {
		if HasName(full, name) {
			matches = append(matches, full)
		}
	}
	if len(matches) != 1 {
		return "", status.Errorf(codes.NotFound, "understudy: %.200q does not identify one of the methods %s",
			name, strings.Join(all, ", "))
	}
	return matches[0], nil
}

// describeMethod adds the method of resp.Schema that name identifies.
func describeMethod(resp *pb.InspectResponse, name string) (err error) {
	var all []string
	for _, m := range resp.GetSchema().GetMethods() {
		all = append(all, m.GetMethod())
	}
	if resp.Method, err = MatchMethod(all, name); err != nil {
		return err
	}
	d, err := protoregistry.GlobalFiles.FindDescriptorByName(MethodName(resp.Method))
	if err != nil {
		return status.Errorf(codes.FailedPrecondition,
			"understudy: the replica has no protobuf descriptor for the method %s", resp.Method)
	}
	set := new(descriptorpb.FileDescriptorSet)
	addFile(set, d.ParentFile())
	resp.MethodFiles, err = proto.Marshal(set)
	return err
}

// MethodFiles returns the files that define the given methods, with their imports. It omits a
// method whose descriptor this program does not link.
func MethodFiles(methods []*pb.MethodOptions) *descriptorpb.FileDescriptorSet {
	set := new(descriptorpb.FileDescriptorSet)
	for _, m := range methods {
		if d, err := protoregistry.GlobalFiles.FindDescriptorByName(MethodName(m.GetMethod())); err == nil {
			addFile(set, d.ParentFile())
		}
	}
	return set
}

// MethodName returns the protobuf name of a method that is given as "/package.Service/Method".
func MethodName(fullMethod string) protoreflect.FullName {
	return protoreflect.FullName(strings.ReplaceAll(strings.TrimPrefix(fullMethod, "/"), "/", "."))
}

// addFile adds f and the files that it imports, unless set has them.
func addFile(set *descriptorpb.FileDescriptorSet, f protoreflect.FileDescriptor) {
	isSame := func(other *descriptorpb.FileDescriptorProto) bool { return other.GetName() == f.Path() }
	if f.IsPlaceholder() || slices.ContainsFunc(set.File, isSame) {
		return
	}
	set.File = append(set.File, protodesc.ToFileDescriptorProto(f))
	for i := range f.Imports().Len() {
		addFile(set, f.Imports().Get(i).FileDescriptor)
	}
}
