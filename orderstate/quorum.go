package orderstate

import "cmp"

// DurableAtAllButOne returns the last entry that at most one replica has yet to make durable,
// counting the primary and the required backups. Any two of their logs therefore include it. The
// caller decides whether a takeover would compare two logs.
func (p *Primary) DurableAtAllButOne() OrderNum {
	durable := lowestTwo[OrderNum]{p.Durable(), p.Last()}
	for _, a := range p.members {
		durable.add(a.upTo)
	}
	return durable.second
}

// RoundAtAllButOne returns the newest read round that at most one required backup has yet to
// return. It rules out only a successor that must fence two of those backups, counting itself.
func (p *Primary) RoundAtAllButOne() ReadRound {
	rounds := lowestTwo[ReadRound]{p.round, p.round}
	for _, a := range p.members {
		rounds.add(a.round)
	}
	return rounds.second
}

// lowestTwo holds the two lowest of several values.
type lowestTwo[T cmp.Ordered] struct{ first, second T }

func (l *lowestTwo[T]) add(v T) {
	l.second = min(l.second, max(l.first, v))
	l.first = min(l.first, v)
}
