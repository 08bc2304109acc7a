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
		features = append(features, describeFields(name, underlying)...)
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

func describeFields(name string, s *types.Struct) (features []string) {
	for field := range s.Fields() {
		if field.Exported() {
			features = append(features, name+"."+field.Name()+" field "+format(field.Type()))
		}
		if inner, ok := field.Type().Underlying().(*types.Struct); ok && field.Embedded() {
			for _, feature := range describeFields(name, inner) {
				features = append(features, feature+" (promoted)")
			}
		}
	}
	return features
}

// describeInterface lists all methods in one feature, because a new one breaks the user's
// implementations. There are none if a method is unexported.
func describeInterface(name string, t *types.Interface) []string {
	if !t.IsMethodSet() {
		return []string{name + " constraint " + format(t)}
	}

	var methods []string
	for method := range t.Methods() {
		if !method.Exported() {
			return []string{name + " interface"}
		}
		methods = append(methods, method.Name())
	}
	return []string{name + " interface", name + ".* are " + strings.Join(methods, ", ")}
}

// parameterName matches the name of a parameter or a result, with the separator before it.
var parameterName = regexp.MustCompile(`(\(|, )\w+ `)

// singleResult matches a result that has parentheses only because it had a name.
var singleResult = regexp.MustCompile(`\) \(((?:[^(),]|\([^()]*\))+)\)`)

// format prints t without the names of parameters, on which no program depends.
func format(t types.Type) string {
	text := parameterName.ReplaceAllStringFunc(types.TypeString(t, qualify), func(match string) string {
		name := strings.TrimLeft(match, "(, ")
		if name == "chan " { // the beginning of a type
			return match
		}
		return strings.TrimSuffix(match, name)
	})
	return singleResult.ReplaceAllString(text, ") $1")
}

// qualify spells a package as promiseFile does.
func qualify(pkg *types.Package) string {
	if pkg.Path() == module {
		return pkg.Name()
	}
	return strings.TrimPrefix(pkg.Path(), module+"/")
}
