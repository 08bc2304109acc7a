package executor

// rule names a protocol rule that mutation testing (make mutants) can disable.
type rule string

const (
	ruleQueue     rule = "S2 input queue"
	ruleRetention rule = "S5 output retention"
	ruleWindow    rule = "S8 stream flow control"
	ruleDrain     rule = "S16 drain-before-restore"
)
