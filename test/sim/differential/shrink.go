package differential

import "slices"

// shrink returns a smaller script for which fails is still true. It calls fails at most budget
// times.
func shrink(s Script, budget int, fails func(Script) bool) Script {
	for progress := true; progress; {
		progress = false
		for n := 0; budget > 0; n++ {
			candidate := s.clone()
			edits := simplifications(&candidate)
			if n >= len(edits) {
				break
			}
			edits[n]()
			if !candidate.isValid() || candidate.String() == s.String() {
				continue
			}
			budget--
			if fails(candidate) {
				s = candidate
				progress = true
				n-- // the same edit may apply again, or another has taken its index
			}
		}
	}
	return s
}

// simplifications returns edits that each make s smaller or leave it unchanged, the largest first.
func simplifications(s *Script) []func() {
	edits := deletions(&s.Calls)
	edits = append(edits, deletions(&s.ServerInterceptors)...)
	edits = append(edits, deletions(&s.Replicated)...)
	edits = append(edits, deletions(&s.Program.Before)...)
	edits = append(edits, deletions(&s.Program.After)...)
	edits = append(edits,
		reset(&s.Kill), reset(&s.Journals), reset(&s.SmallMemory), reset(&s.Cold), reset(&s.MaxRecv), reset(&s.MaxSend),
		reset(&s.OuterServer), reset(&s.ClientInterceptor), reset(&s.InnerClient), reset(&s.Level),
		reset(&s.Bandwidth.Up), reset(&s.Bandwidth.Down), reset(&s.Bandwidth.Peers),
		reset(&s.Credentials), reset(&s.Secure), reset(&s.Principals), reset(&s.Telemetry),
		func() { s.Way = Quiet },
		func() {
			s.Tables = false
			for i := range s.Calls {
				s.Calls[i].Key = NoKey
			}
		})
	for i := range s.Calls {
		c := &s.Calls[i]
		edits = append(edits,
			func() { c.Copies = 1 }, halve(&c.Copies),
			reset(&c.Start), reset(&c.Timeout), reset(&c.Cancel), reset(&c.Metadata), reset(&c.BadToken),
			reset(&c.Compress), reset(&c.Repetitive), reset(&c.MaxRecv), reset(&c.MaxSend), reset(&c.Invalid),
			reset(&c.Token), reset(&c.Token.NeedsTLS), reset(&c.Token.Own), reset(&c.Token.Size),
			reset(&c.Token.Block), reset(&c.Token.Failure),
			reset(&c.Result), reset(&c.Result.Length), reset(&c.Request), reset(&c.Reply),
			halve(&c.Request), halve(&c.Reply), reset(&c.Live), halve(&c.Publish))
		edits = append(edits, simplifySteps(&c.Client)...)
		edits = append(edits, simplifySteps(&c.Handler)...)
	}
	return edits
}

func simplifySteps(steps *[]Step) []func() {
	edits := deletions(steps)
	for i := range *steps {
		step := &(*steps)[i]
		edits = append(edits, reset(&step.Name), reset(&step.Size), halve(&step.Size), halve(&step.Count))
		edits = append(edits, simplifySteps(&step.Steps)...)
	}
	return edits
}

func deletions[T any](list *[]T) []func() {
	var edits []func()
	for i := range *list {
		edits = append(edits, func() { *list = slices.Delete(*list, i, i+1) })
	}
	return edits
}

func reset[T any](v *T) func() {
	return func() {
		var zero T
		*v = zero
	}
}

// halve rounds up, so that a count stays positive.
func halve(n *int) func() { return func() { *n = (*n + 1) / 2 } }
