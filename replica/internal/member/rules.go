package member

// rule names a protocol rule that mutation testing (make mutants) can disable.
type rule string

const (
	ruleAllEcho       rule = "R10 primary lease: every member must echo"
	ruleFromStamp     rule = "R10 primary lease: an echo counts from its stamp"
	ruleJoinerEchoes  rule = "R10 primary lease: a joiner being added must echo"
	ruleEvicteeEchoes rule = "R10 primary lease: a member being evicted must echo"
	ruleGroupTimeout  rule = "R10 primary lease: a successor waits for the group's lease"
	ruleUnbrokenReads rule = "R10 primary lease: echoes do not resume interrupted reads"
)
