package orderstate

// Changes describes the effects of an event that the caller must act on.
type Changes struct {
	// Appended is the number of new entries to execute and acknowledge; see [History.Newest].
	Appended int
	// Missing is set if ordered messages must be fetched (¶47); see [Backup.Missing].
	Missing bool
	// Stable is set if the stable point advanced, which allows compaction.
	Stable bool
	// Ready is set if the result of [Primary.ReadyToServe] changed.
	Ready bool
	// Replies is set if the result of [Primary.CanReply] may have changed.
	Replies bool
	// Required is set if the set of backups that must acknowledge changed; send it to the clients.
	Required bool
	// Push is set if the caller must send the backups the result of [Primary.Null] now (FIG. 7).
	Push bool
}

// Merge returns the combined changes of two events.
func (c Changes) Merge(next Changes) Changes {
	return Changes{
		Appended: c.Appended + next.Appended,
		Missing:  c.Missing || next.Missing,
		Stable:   c.Stable || next.Stable,
		Ready:    c.Ready || next.Ready,
		Replies:  c.Replies || next.Replies,
		Required: c.Required || next.Required,
		Push:     c.Push || next.Push,
	}
}
