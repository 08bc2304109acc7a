package determinism

import (
	"go/ast"
	"go/constant"
	"strings"

	"golang.org/x/tools/go/analysis"
)

// unknownName stands for a name that is not a constant.
const unknownName = ""

// addDeclarations records the options that a package declares in Go, and the names of its timers.
func (p *program) addDeclarations(pass *analysis.Pass) {
	for _, file := range pass.Files {
		if isTest(pass, file) {
			continue
		}
		for n := range ast.Preorder(file) {
			switch n := n.(type) {
			case *ast.CallExpr:
				p.addOption(pass, n)
			case *ast.ValueSpec:
				p.addTimers(pass, n)
			}
		}
	}
}

// addOption records the option that call returns, if any, or that it starts a replica.
func (p *program) addOption(pass *analysis.Pass, call *ast.CallExpr) {
	addNames := func(set map[string]bool) {
		for _, arg := range call.Args {
			set[p.declaredName(pass, arg)] = true
		}
	}

	switch calleeName(pass, call) {
	case replicaPackage + ".New", serverPackage + ".Main", serverPackage + ".Run":
		p.Starts = true
	case replicaPackage + ".WithOrdinaryHandlers", serverPackage + ".WithOrdinaryHandlers":
		p.Ordinary = true
	case replicaPackage + ".WithDeterministic":
		addNames(p.Deterministic)
	case replicaPackage + ".WithReadOnly":
		addNames(p.ReadOnly)
	case replicaPackage + ".WithOrdered":
		addNames(p.Ordered)
	case replicaPackage + ".WithPrimaryOnly":
		addNames(p.Exempt)
	case replicaPackage + ".WithUnreplicated":
		for _, arg := range call.Args {
			p.Exempt["/"+p.declaredName(pass, arg)+"/"] = true
		}
	case replicaPackage + ".WithIncomingMetadata":
		for _, arg := range call.Args {
			p.Headers[strings.ToLower(constantString(pass, arg))] = true
		}
	case replicaPackage + ".WithKey":
		if len(call.Args) == 2 {
			p.Keys[p.declaredName(pass, call.Args[0])] = constantString(pass, call.Args[1])
		}
	}
}

// declaredName evaluates a constant, or the ServiceName field of a service's descriptor.
func (p *program) declaredName(pass *analysis.Pass, e ast.Expr) string {
	if field, ok := e.(*ast.SelectorExpr); ok && field.Sel.Name == "ServiceName" {
		if s, ok := p.Services[nameOf(objectOf(pass, field.X))]; ok {
			return s.Name
		}
	}
	return constantString(pass, e)
}

// constantString returns the value of a constant string, or unknownName.
func constantString(pass *analysis.Pass, e ast.Expr) string {
	value, _ := constant.Val(pass.TypesInfo.Types[e].Value).(string)
	return value
}

// addTimers records the names of the timers and tasks in global variables.
func (p *program) addTimers(pass *analysis.Pass, spec *ast.ValueSpec) {
	for i, value := range spec.Values {
		variable := nameOf(pass.TypesInfo.Defs[spec.Names[i]])
		if name := timerName(pass, value); variable != "" && name != unknownName {
			p.Timers[variable] = name
		}
	}
}

// timerName returns the name of the timer or the task that e creates, or unknownName.
func timerName(pass *analysis.Pass, e ast.Expr) string {
	switch calleeName(pass, e) {
	case rootPackage + ".NewTimer", rootPackage + ".NewLeaseTimer", rootPackage + ".NewTask":
		return constantString(pass, e.(*ast.CallExpr).Args[0])
	case taskWithDepth:
		if method, ok := e.(*ast.CallExpr).Fun.(*ast.SelectorExpr); ok {
			return timerName(pass, method.X)
		}
	}
	return unknownName
}
