package determinism

import (
	"cmp"
	"go/ast"
	"go/types"
	"maps"
	"slices"
	"strings"
)

// A root is a handler, where the search for hazards starts. The package that registers it may not
// see the options that say how it runs, so it stays in the program until package main checks it.
type root struct {
	Kind     rootKind
	Function string // the handler's node
	Position string // of the call that registers it

	// Name is the full name of a method, or the name of a timer or a task. It is "" if unknown.
	Name string `json:",omitempty"`
	// Service and IsOnServer are set only for a method. IsOnServer means that the registrar is a
	// plain grpc.Server.
	Service    string `json:",omitempty"`
	IsOnServer bool   `json:",omitempty"`
}

type rootKind string

const (
	unaryMethod     rootKind = "unary method"
	streamingMethod rootKind = "streaming method"
	timerHandler    rootKind = "the handler of a timer"
	taskDone        rootKind = "the function done of a task"
)

func (r root) isMethod() bool { return r.Kind == unaryMethod || r.Kind == streamingMethod }

// A mode says how the replicas run a handler.
type mode string

const (
	unreplicated  mode = "unreplicated"
	readOnly      mode = "read-only"
	primaryOnly   mode = "primary-only"
	ordinary      mode = "ordinary"
	deterministic mode = "replicated"
)

// describe names a handler in a finding.
func (r root) describe(m mode) string {
	if r.isMethod() {
		return string(m) + " method " + r.Name
	}
	return string(r.Kind)
}

// addMethods adds the roots of a call that registers the service.
func (s *scanner) addMethods(call *ast.CallExpr, registered service, registrar ast.Expr) {
	implementation := s.TypesInfo.TypeOf(call.Args[1])
	s.addStateType(implementation)

	for _, name := range union(registered.Unary, registered.Streams) {
		r := root{Kind: streamingMethod, Name: "/" + registered.Name + "/" + name, Service: registered.Name,
			IsOnServer: s.TypesInfo.TypeOf(registrar).String() == "*"+grpcPackage+".Server"}
		if slices.Contains(registered.Unary, name) {
			r.Kind = unaryMethod
		}

		for m := range types.NewMethodSet(implementation).Methods() {
			if m.Obj().Exported() && foldName(m.Obj().Name()) == foldName(name) {
				r.Function = nameOf(m.Obj())
				s.addRoot(call, r)
			}
		}
	}
}

// foldName removes the differences between a method's names in protobuf and in Go.
func foldName(name string) string { return strings.ToLower(strings.ReplaceAll(name, "_", "")) }

// addHandle adds the root of a call of Timer.Handle or Task.Handle.
func (s *scanner) addHandle(call *ast.CallExpr, kind rootKind) {
	r := root{Kind: kind, Function: s.argumentNode(call)}
	if method, ok := call.Fun.(*ast.SelectorExpr); ok {
		r.Name = cmp.Or(timerName(s.Pass, method.X), s.program.Timers[nameOf(objectOf(s.Pass, method.X))])
	}
	s.addRoot(call, r)
}

// addRoot ignores the handlers that another module registers, because the user cannot change them.
func (s *scanner) addRoot(call *ast.CallExpr, r root) {
	if isOwn(s.Pass) {
		r.Position = s.locate(call)
		s.program.Roots = union(s.program.Roots, []root{r})
	}
}

// modeOf returns how the program runs a handler. A service on a plain grpc.Server is checked only
// in a program that has not been migrated yet.
func (p *program) modeOf(r root) mode {
	if r.isMethod() {
		isLocal := p.Exempt["/"+r.Service+"/"] || infrastructure.MatchString(r.Service)
		inheritsPrimaryOnly := p.Exempt[r.Service] && r.Kind == unaryMethod
		bypassesReplica := r.IsOnServer && p.Replicated

		switch {
		case isLocal || bypassesReplica:
			return unreplicated
		case p.ReadOnly[r.Name] && !p.Ordered[r.Name]:
			return readOnly
		case p.Exempt[r.Name] || inheritsPrimaryOnly:
			return primaryOnly
		}
	}

	if p.Ordinary && r.Kind != streamingMethod && !p.mayBeDeterministic(r) {
		return ordinary
	}
	return deterministic
}

// mayBeDeterministic reports whether replica.WithDeterministic may name r. If a name is not a
// constant, it errs on that side, because a false alarm is better than a missed divergence.
func (p *program) mayBeDeterministic(r root) bool {
	switch {
	case p.Deterministic[unknownName]:
		return true
	case r.isMethod():
		return p.Deterministic[r.Name] || p.Deterministic[r.Service]
	case r.Name != unknownName:
		return p.Deterministic[r.Name]
	}

	services := slices.Collect(maps.Values(p.Services))
	for name := range p.Deterministic {
		isService := slices.ContainsFunc(services, func(s service) bool { return s.Name == name })
		if !isService && !strings.HasPrefix(name, "/") {
			return true
		}
	}
	return false
}
