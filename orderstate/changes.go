package orderstate

// Moved is what an event has moved at a replica, and so what its caller owes: whoever waits for it
// is to be woken, or told. Events that the caller handles together add up: With.
type Changes struct {
	// Grown is by how many entries messageOrder is longer (History.Newest): they are to be
	// executed, and acknowledged.
	Appended int
	// Lacks: something that is ordered isn't held; what Lacks names is to be fetched (¶47).
	Missing bool
	// Stable: the stable point has moved; what is executed up to there may be forgotten (Executed).
	Stable bool
	// Gate: Primary.Held says something else, so that the gate may open (R12.4).
	Ready bool
	// Leave: Primary.MayLeave may say something else, so that replies may leave (R11).
	Replies bool
	// Required: the required set is another one, which the sources are told (R1b).
	Required bool
	// Push: a null message is due (FIG. 7, R4).
	Push bool
}

// With is what two events have moved, one after the other.
func (c Changes) Merge(next Changes) Changes {
	return Changes{c.Appended + next.Appended, c.Missing || next.Missing, c.Stable || next.Stable, c.Ready || next.Ready,
		c.Replies || next.Replies, c.Required || next.Required, c.Push || next.Push}
}
