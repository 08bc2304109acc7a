package executor

import (
	"crypto/sha256"
	"encoding/hex"
	"fmt"
	"path"

	"github.com/understudy-rpc/understudy/internal/turn"
)

// SetService sets the name that clients dial. It must be called before the first turn.
func (a *App) SetService(name string) { a.service = name }

// IsOwnService reports whether a call's target, which may have a prefix, is this service.
func (a *App) IsOwnService(target string) bool { return path.Base(target) == a.service }

// effectNames counts how often one run of a unary handler has used each name of a side effect.
type effectNames map[string]int

// use returns the number of earlier side effects with the name.
func (n *effectNames) use(name string) (earlier int) {
	if *n == nil {
		*n = effectNames{}
	}
	earlier = (*n)[name]
	(*n)[name]++
	return earlier
}

// hasStableKeys reports whether the turn's side effects get the same keys if its caller sends the
// request again as a new call, or if its timer is retried.
func (t *Turn) hasStableKeys() bool { return t.idempotent != nil || t.timer != nil }

// hasUsedEffectKeys reports whether the handler may have received a result of effectKey. Backups
// do not see the side effects of a primary-only handler.
func (t *Turn) hasUsedEffectKeys() bool {
	if t.method.PrimaryOnly {
		return true
	}
	return t.effects != nil && len(t.effects.names) > 0
}

// effectID returns the idempotency key with which a primary performs p, or "" if it has none.
// Unless p has a key of its own, the ID derives from the turn's entry and p's number in that turn.
func (t *Turn) effectID(p *pendingEffect) string {
	switch {
	case p.Speculative: // a failover could change the ID
		return ""
	case p.key != nil:
		return p.key()
	}
	return turn.EffectID(t.m.group(), t.entry, p.number)
}

// effectKey returns the idempotency key of a unary handler's side effect. earlier is the number of
// the handler's previous side effects with this name.
//
// The key must be the same in every attempt of one call, or the external system would repeat the
// action. It must differ between calls, or that system would drop an action as a duplicate. So it
// derives from whatever identifies the call across retries. t.idempotent is set if the caller has
// sent such an identifier, and LockKey returns it as a string.
func (t *Turn) effectKey(name string, earlier int) string {
	var entry, call string
	switch {
	case t.timer != nil:
		// A timer keeps its ID and its row across retries and moves.
		call = fmt.Sprintf("%x %q %q", t.timer.GetId(), t.wake.GetTable(), t.wake.GetKey())
	case t.idempotent != nil && t.idempotent.IsMessage():
		// A call from an outbox keeps its message ID, and only one shard executes it.
		call = t.idempotent.LockKey()
	case t.idempotent != nil && t.keys != nil:
		// The caller's idempotency key is unique only within a slot. Add the row's key rather than
		// the group, because the slot may move to another shard before the retry.
		call = fmt.Sprintf("%s %q", t.idempotent.LockKey(), t.keys[0])
	case t.idempotent != nil:
		// A call without keys may be sent to each shard in turn, with one idempotency key. Add the
		// addressed group, so that the effects of the shards differ.
		call = fmt.Sprintf("%s in %q", t.idempotent.LockKey(), t.scanScope.Group())
	default:
		// Nothing but its log entry identifies this call.
		entry = turn.EffectID(t.m.group(), t.entry, 0)
	}

	sum := sha256.Sum256(fmt.Appendf(nil, "%q %q %q %q %d", t.m.app.service, t.method.Name, call, name, earlier))
	if entry != "" { // the entry stays readable, so that an operator can find it
		return fmt.Sprintf("%s%x", entry, sum[:12])
	}
	return hex.EncodeToString(sum[:16])
}
