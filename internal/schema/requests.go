package schema

import (
	"maps"
	"slices"

	"google.golang.org/protobuf/reflect/protoreflect"

	pb "github.com/understudy-rpc/understudy/proto/understudy/v1"
)

// DescribeRequests encodes the request types of the methods that have keys, given by full method
// name. A group stores the result, so that a release that lacks such a method can still find the
// keys of its logged calls.
//
// A method's keys are the fields of its request that name the rows which a call may access.
func DescribeRequests(requests map[string]protoreflect.MessageDescriptor) *pb.KeyedRequests {
	if len(requests) == 0 {
		return nil
	}

	described := new(pb.KeyedRequests)
	var types []protoreflect.MessageDescriptor

	// Sort the names, so that equal declarations give an equal result.
	for _, method := range slices.Sorted(maps.Keys(requests)) {
		request := requests[method]
		described.Methods = append(described.Methods,
			&pb.KeyedRequest{Method: method, Message: string(request.FullName())})
		types = append(types, request)
	}

	// Files is an encoded FileDescriptorSet with these types, and all that they refer to.
	described.Files = encodeTypes(types...)
	return described
}

// RequestTypes is the inverse of DescribeRequests. It omits the types that it cannot decode.
//
// It ignores the types that are linked into the program, which may lack a field of a key.
func RequestTypes(described *pb.KeyedRequests) map[string]protoreflect.MessageType {
	// Build dynamic types from the stored FileDescriptorSet.
	types, err := decodeTypes(described.GetFiles())
	if err != nil {
		return nil
	}

	requests := map[string]protoreflect.MessageType{}
	for _, r := range described.GetMethods() {
		if request, err := types.FindMessageByName(protoreflect.FullName(r.GetMessage())); err == nil {
			requests[r.GetMethod()] = request
		}
	}
	return requests
}
