package nested

// rule names a protocol rule that mutation testing (make mutants) can disable.
type rule string

const (
	ruleStable     rule = "N3 stable ticket"
	ruleInherit    rule = "N3 inherited ticket"
	ruleOrder      rule = "N3 ticket order"
	ruleCheckpoint rule = "N3 tickets in checkpoints"
	ruleOpenMark   rule = "N4 mark below open tickets"
	ruleFixedMark  rule = "N4 mark fixed in the ticket"
)
