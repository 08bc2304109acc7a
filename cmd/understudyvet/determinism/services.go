package determinism

import (
	"go/ast"
	"go/constant"
	"go/types"
	"regexp"
	"strings"

	"golang.org/x/tools/go/analysis"
	"golang.org/x/tools/go/types/typeutil"
	"google.golang.org/protobuf/encoding/protowire"
	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/types/descriptorpb"
)

// service is a generated grpc.ServiceDesc.
type service struct {
	Name           string
	Unary, Streams []string
}

// addServices records the services and proto options in a package's generated code.
func (p *program) addServices(pass *analysis.Pass) {
	for _, file := range pass.Files {
		ast.Inspect(file, func(n ast.Node) bool {
			if spec, ok := n.(*ast.ValueSpec); ok && len(spec.Values) == 1 {
				if strings.HasSuffix(spec.Names[0].Name, "_rawDesc") {
					p.addOptions(constantBytes(pass, spec.Values[0]))
				} else if pass.TypesInfo.TypeOf(spec.Values[0]).String() == grpcPackage+".ServiceDesc" {
					p.addService(pass, spec)
				}
			}
			_, isFunc := n.(*ast.FuncDecl)
			return !isFunc
		})
	}
}

func (p *program) addService(pass *analysis.Pass, spec *ast.ValueSpec) {
	var s service
	names := []string{nameOf(pass.TypesInfo.Defs[spec.Names[0]])}
	for n := range ast.Preorder(spec) {
		field, ok := n.(*ast.KeyValueExpr)
		if !ok {
			continue
		}
		switch types.ExprString(field.Key) {
		case "ServiceName":
			s.Name = string(constantBytes(pass, field.Value))
		case "MethodName":
			s.Unary = append(s.Unary, string(constantBytes(pass, field.Value)))
		case "StreamName":
			s.Streams = append(s.Streams, string(constantBytes(pass, field.Value)))
		case "HandlerType":
			names = append(names, strings.TrimPrefix(pass.TypesInfo.TypeOf(field.Value).String(), "*"))
		}
	}
	for _, name := range names {
		p.Services[name] = s
	}
}

// constantBytes evaluates a constant string, or a byte slice literal as older generators emit it.
func constantBytes(pass *analysis.Pass, e ast.Expr) (b []byte) {
	ast.Inspect(e, func(n ast.Node) bool {
		e, _ := n.(ast.Expr)
		v := pass.TypesInfo.Types[e].Value
		switch value := constant.Val(v).(type) {
		case string:
			b = append(b, value...)
		case int64:
			b = append(b, byte(value))
		}
		return v == nil
	})
	return b
}

// addOptions records the method options in an encoded file descriptor.
func (p *program) addOptions(encoded []byte) {
	file := new(descriptorpb.FileDescriptorProto)
	if proto.Unmarshal(encoded, file) != nil {
		return
	}
	for _, s := range file.GetService() {
		name := strings.TrimPrefix(file.GetPackage()+"."+s.GetName(), ".")
		if isSet(s.GetOptions(), primaryOnlyField) {
			p.Exempt[name] = true
		}
		for _, m := range s.GetMethod() {
			full := "/" + name + "/" + m.GetName()
			if key := optionValue(m.GetOptions(), keyField); key != nil && m.GetClientStreaming() {
				text, _ := protowire.ConsumeString(key)
				p.Keys[full] = text
			}

			switch o := m.GetOptions(); {
			case isSet(o, primaryOnlyField):
				p.Exempt[full] = true
			case isSet(o, orderedField):
				p.Ordered[full] = true
			case o.GetIdempotencyLevel() == descriptorpb.MethodOptions_NO_SIDE_EFFECTS:
				p.ReadOnly[full] = true
			}
		}
	}
}

// The numbers of the options in package understudy.v1.
const (
	keyField         = 51871
	primaryOnlyField = 51873 // also of all_primary_only
	orderedField     = 51874
)

// isSet reports whether a boolean option is true.
func isSet(options proto.Message, field protowire.Number) bool {
	value := optionValue(options, field)
	return len(value) > 0 && value[0] != 0
}

// optionValue returns the encoding of an option after its tag, or nil if it is absent.
func optionValue(options proto.Message, field protowire.Number) []byte {
	for b := options.ProtoReflect().GetUnknown(); len(b) > 0; {
		number, _, size := protowire.ConsumeField(b) // Unmarshal has validated b
		if number == field {
			return b[protowire.SizeTag(number):size]
		}
		b = b[size:]
	}
	return nil
}

// registeredService returns the service that a call registers, and the registrar.
func (p *program) registeredService(pass *analysis.Pass, call *ast.CallExpr) (s service, registrar ast.Expr) {
	f, ok := typeutil.Callee(pass.TypesInfo, call).(*types.Func)
	if !ok || !strings.HasPrefix(f.Name(), "Register") || len(call.Args) != 2 || f.Signature().Params().Len() != 2 {
		return service{}, nil
	}
	if method, ok := call.Fun.(*ast.SelectorExpr); ok && f.Name() == "RegisterService" {
		return p.Services[nameOf(objectOf(pass, call.Args[0]))], method.X
	}
	return p.Services[types.Unalias(f.Signature().Params().At(1).Type()).String()], call.Args[0]
}

// infrastructure matches the services that are unreplicated by default.
var infrastructure = regexp.MustCompile(
	`^(grpc\.(health|reflection|channelz)|envoy\.service\.status|xds\.service\.orca)\.`)
