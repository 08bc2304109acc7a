package record

// Upgrade is the Setting with which a primary without in-sync backups raises the group's protocol.
// Any other primary uses [Handover]. It fails with ErrOutdated if a replica lacks the protocol.
type Upgrade struct{ Protocol, ClientProtocol uint32 }

func (u Upgrade) apply(s State) (Group, error) {
	if u.Protocol <= s.Group.Protocol {
		return Group{}, &InvalidError{Field: "protocol", Reason: "does not exceed the group's"}
	}
	return s.Group.Raised(Group{Protocol: u.Protocol, ClientProtocol: u.ClientProtocol}), s.checkProtocol(u.Protocol)
}
