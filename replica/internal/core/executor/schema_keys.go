package executor

import (
	"slices"

	options "github.com/understudy-rpc/understudy/internal/method"
	pb "github.com/understudy-rpc/understudy/proto/understudy/v1"
)

// The keys of a unary call determine what it locks, which rows it may use, and what its timers and
// one-way calls store. All replicas must therefore agree on them, whatever their releases. They
// take the key option from the schema record, which has that of the primary that ordered the call.

// CanUseKeys implements schema.KeyCheck.
func (a *App) CanUseKeys(o *pb.MethodOptions) bool {
	m := a.methods[o.GetMethod()]
	return m != nil && (m.ReadOnly || a.resolveKeys(m, o.GetKey()) != nil) // no other replica runs a read
}

// resolveKeys returns the options that extract the given keys of m, or nil if this release cannot
// run m with them. An open stream cannot change its key, and an Env needs turns that never overlap.
func (a *App) resolveKeys(m *Method, key []string) *options.Options {
	if m.IsStreaming() || !a.HasTables() || a.Env.enabled.Load() {
		return nil
	}
	o, err := options.ResolveUnaryKey(m.Name, key)
	if err != nil {
		return nil
	}
	return o
}

// useRecordedKeys makes later turns use the key options of record. schema.CheckMethods keeps a
// replica from executing entries under an option that it cannot resolve.
func (a *App) useRecordedKeys(record *pb.Schema) {
	recorded := map[*Method]*options.Options{}
	for _, o := range record.GetMethods() {
		if m := a.methods[o.GetMethod()]; m != nil && !slices.Equal(m.Key, o.GetKey()) {
			recorded[m] = a.resolveKeys(m, o.GetKey())
		}
	}
	for _, m := range a.methods {
		m.recordedKey.Store(recorded[m])
	}
}

// orderedKeys is like Keys for a request in the log.
func (m *Method) orderedKeys(request []byte) ([]string, error) {
	if o := m.recordedKey.Load(); o != nil {
		return o.Keys(request)
	}
	return m.Keys(request)
}

// methodsWithOtherKeys returns the writing methods that have different keys in two schema records.
func methodsWithOtherKeys(a, b *pb.Schema) (methods []string) {
	keys := map[string][]string{}
	for _, o := range a.GetMethods() {
		keys[o.GetMethod()] = o.GetKey()
	}
	for _, o := range b.GetMethods() {
		if key, ok := keys[o.GetMethod()]; ok && !o.GetReadOnly() && !slices.Equal(key, o.GetKey()) {
			methods = append(methods, o.GetMethod())
		}
	}
	return methods
}

// hasOutdatedKeys reports whether the keys of a unary call have changed while it was parked. A
// schema update can change a method's key option while the call waits for a side effect. A turn
// without effects has never waited.
func (t *Turn) hasOutdatedKeys() bool {
	if t.effects == nil || t.scope != scopeKeys {
		return false
	}
	keys, _ := t.method.orderedKeys(t.body.Payload) // a retry without valid keys does not run
	return !slices.Equal(keys, t.keys)
}
