package main

import (
	"fmt"
	"go/types"
	"regexp"
	"strings"
)

// describe returns the features of pkg. Each begins with a qualified name and a space.
func describe(pkg *types.Package) (features []string) {
	for _, name := range pkg.Scope().Names() {
		object := pkg.Scope().Lookup(name)
		if !object.Exported() {
			continue
		}

		name = qualify(pkg) + "." + name
		switch object := object.(type) {
		case *types.Const:
			features = append(features, name+" const "+format(object.Type())+" = "+object.Val().ExactString())
		case *types.Var:
			features = append(features, name+" var "+format(object.Type()))
		case *types.Func:
			features = append(features, name+" "+format(object.Type()))
		case *types.TypeName:
			features = append(features, describeType(name, object.Type())...)
			features = append(features, describeSealed(name, object.Type(), pkg)...)
		}
	}
	return features
}

func describeType(name string, t types.Type) (features []string) {
	// A generic type is printed with its parameters, and an alias as its target.
	if full := format(types.Unalias(t)); full != name {
		features = append(features, name+" = "+full)
	}

	switch underlying := t.Underlying().(type) {
	case *types.Struct:
		features = append(features, name+" struct")
		features = append(features, describeFields(name, t)...)
		if types.Comparable(t) {
			features = append(features, name+" comparable")
		}
	case *types.Interface:
		features = append(features, describeInterface(name, underlying)...)
	default:
		features = append(features, name+" type "+format(underlying))
	}

	// A method with a value receiver is in both sets, so a pointer receiver may become a value.
	for kind, receiver := range map[string]types.Type{"method": t, "pointer method": types.NewPointer(t)} {
		for method := range types.NewMethodSet(receiver).Methods() {
			if m := method.Obj(); m.Exported() {
				features = append(features, fmt.Sprintf("%s.%s %s %s", name, m.Name(), kind, format(m.Type())))
			}
		}
	}
	return features
}

// describeFields lists the exported fields that a selector on t reaches. A promoted field is
// unreachable if another field or a method shadows it, or makes it ambiguous.
func describeFields(name string, t types.Type) (features []string) {
	fields := map[*types.Var]bool{}
	collectFields(t, fields)

	for field := range fields {
		selected, path, _ := types.LookupFieldOrMethod(t, true, nil, field.Name())
		if !field.Exported() || selected != field {
			continue
		}

		feature := name + "." + field.Name() + " field " + format(field.Type())
		if len(path) > 1 {
			feature += " (promoted)"
		}
		features = append(features, feature)
	}
	return features
}

// collectFields adds the fields of t, and of the structs that it embeds, to fields.
func collectFields(t types.Type, fields map[*types.Var]bool) {
	switch t := t.Underlying().(type) {
	case *types.Pointer:
		collectFields(t.Elem(), fields)
	case *types.Struct:
		for field := range t.Fields() {
			seen := fields[field] // a struct can embed a pointer to itself
			fields[field] = true
			if field.Embedded() && !seen {
				collectFields(field.Type(), fields)
			}
		}
	}
}

// describeSealed lists the sealed interfaces of pkg that t or its pointer implements. No other
// feature shows that, because it depends on unexported methods.
func describeSealed(name string, t types.Type, pkg *types.Package) (features []string) {
	// Implements needs an instance of a generic type, and a method's receiver is one.
	if named, ok := t.(*types.Named); ok && named.NumMethods() > 0 {
		t = named.Method(0).Signature().Recv().Type()
		if pointer, ok := t.(*types.Pointer); ok {
			t = pointer.Elem()
		}
	}

	for _, other := range pkg.Scope().Names() {
		object, ok := pkg.Scope().Lookup(other).(*types.TypeName)
		if !ok || !object.Exported() || object.Type() == t {
			continue
		}
		sealed, ok := object.Type().Underlying().(*types.Interface)
		if !ok || !isSealed(sealed) {
			continue
		}

		if types.Implements(t, sealed) {
			features = append(features, name+" implements "+other)
		}
		if types.Implements(types.NewPointer(t), sealed) {
			features = append(features, name+" pointer implements "+other)
		}
	}
	return features
}

// isSealed reports whether t has an unexported method, so that users cannot implement it.
func isSealed(t *types.Interface) bool {
	for method := range t.Methods() {
		if !method.Exported() {
			return true
		}
	}
	return false
}

// describeInterface lists all methods in one feature, because a new one breaks the user's
// implementations. There are none if the interface is sealed.
func describeInterface(name string, t *types.Interface) []string {
	if !t.IsMethodSet() {
		return []string{name + " constraint " + format(t)}
	}
	if isSealed(t) {
		return []string{name + " interface"}
	}

	var methods []string
	for method := range t.Methods() {
		methods = append(methods, method.Name())
	}
	return []string{name + " interface", name + ".* are " + strings.Join(methods, ", ")}
}

// parameterName matches the name of a parameter or a result, with the separator before it.
var parameterName = regexp.MustCompile(`(\(|, )\w+ `)

// singleResult matches a result that has parentheses only because it had a name.
var singleResult = regexp.MustCompile(`\) \(((?:[^(),]|\([^()]*\))+)\)`)

// unexportedType matches the qualified name of an unexported type, and captures what follows it.
var unexportedType = regexp.MustCompile(`\w[\w./-]*\.[a-z_]\w*([^\w./-]|$)`)

// format prints t without the names of parameters and unexported types, which no program can use.
func format(t types.Type) string {
	text := parameterName.ReplaceAllStringFunc(types.TypeString(t, qualify), func(match string) string {
		name := strings.TrimLeft(match, "(, ")
		if name == "chan " { // the beginning of a type
			return match
		}
		return strings.TrimSuffix(match, name)
	})
	text = unexportedType.ReplaceAllString(text, "unexported$1")
	return singleResult.ReplaceAllString(text, ") $1")
}

// qualify spells a package as the baseline does.
func qualify(pkg *types.Package) string {
	if pkg.Path() == module {
		return pkg.Name()
	}
	return strings.TrimPrefix(pkg.Path(), module+"/")
}
