package determinism

import (
	"go/ast"
	"go/types"
	"reflect"
	"slices"
)

const protoPackage = protobufModule + "/proto"

// marshaledMessage returns the value that call encodes without sorting its maps, or nil. Packing a
// message into an Any does not count, because the replicas' digests ignore the order of its maps.
func (s *scanner) marshaledMessage(call *ast.CallExpr) ast.Expr {
	switch calleeName(s.Pass, call) {
	case protoPackage + ".Marshal", "github.com/golang/protobuf/proto.Marshal",
		protobufModule + "/encoding/protodelim.MarshalTo", "(*encoding/gob.Encoder).Encode":
		return call.Args[len(call.Args)-1]

	case "(" + protoPackage + ".MarshalOptions).Marshal", "(" + protoPackage + ".MarshalOptions).MarshalAppend":
		if method, ok := call.Fun.(*ast.SelectorExpr); ok && isUnsorted(method.X) {
			return call.Args[len(call.Args)-1]
		}
	}
	return nil
}

// isUnsorted reports whether options is a literal of proto.MarshalOptions that does not set
// Deterministic. The value of a variable is unknown, so it causes no finding.
func isUnsorted(options ast.Expr) bool {
	literal, ok := ast.Unparen(options).(*ast.CompositeLit)
	if !ok {
		return false
	}

	return !slices.ContainsFunc(literal.Elts, func(e ast.Expr) bool {
		field, ok := e.(*ast.KeyValueExpr)
		return ok && types.ExprString(field.Key) == "Deterministic" && types.ExprString(field.Value) != "false"
	})
}

// hasMap reports whether the encoding of a value of type t can contain a map, at any depth.
// visited ends the search in a recursive message.
func hasMap(t types.Type, visited map[types.Type]bool) bool {
	t = t.Underlying()
	if visited[t] {
		return false
	}
	visited[t] = true

	switch t := t.(type) {
	case *types.Map:
		return true
	case *types.Pointer:
		return hasMap(t.Elem(), visited)
	case *types.Slice:
		return hasMap(t.Elem(), visited)
	case *types.Struct:
		return slices.ContainsFunc(encodedTypes(t), func(field types.Type) bool { return hasMap(field, visited) })
	}
	return false
}

// encodedTypes returns the types of a message's fields, and of the cases of its oneofs. It omits
// the unexported fields without a tag, which gob skips, and in which protobuf keeps its own state.
func encodedTypes(message *types.Struct) (found []types.Type) {
	for i := range message.NumFields() {
		field := message.Field(i)
		tag := reflect.StructTag(message.Tag(i))
		if field.Exported() || tag.Get("protobuf") != "" {
			found = append(found, field.Type())
		}

		// A oneof is an interface, and its cases are the types of the package that implement it.
		oneof, isInterface := field.Type().Underlying().(*types.Interface)
		if !isInterface || tag.Get("protobuf_oneof") == "" {
			continue
		}
		scope := field.Pkg().Scope()
		for _, name := range scope.Names() {
			if t := types.NewPointer(scope.Lookup(name).Type()); types.Implements(t, oneof) {
				found = append(found, t)
			}
		}
	}
	return found
}
