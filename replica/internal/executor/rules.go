package executor

// rule names a rule of docs/concepts.md that can be taken away (make mutants).
type rule string

const (
	ruleQueue     rule = "S2"
	ruleRetention rule = "S5"
	ruleWindow    rule = "S8"
	ruleDrain     rule = "S16"
)
