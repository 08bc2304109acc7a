package kubernetes

import (
	"cmp"
	"crypto/sha256"
	"encoding/hex"
	"encoding/json"
	"errors"
	"maps"
	"slices"
	"strings"
	"time"

	"k8s.io/apimachinery/pkg/util/validation"

	"github.com/understudy-rpc/understudy/election"
)

// The keys of a group's ConfigMap. A transaction rewrites only the keys that it changes, so it
// preserves what a newer release has added to the others.
const (
	nameKey       = "name"     // the group's name, as text; all other values are JSON
	revisionKey   = "revision" // incremented by every transaction
	groupKey      = "group"
	fenceKey      = "fence" // election.State.InSyncRevision
	primaryKey    = "primary"
	skippedKey    = "skipped"
	watermarkKey  = "watermark"
	shardMapKey   = "shardmap"
	inSyncPrefix  = "insync."  // an in-sync member, with its last registration if known
	replicaPrefix = "replica." // a registration
)

// maxRevision keeps the revision from overflowing. election.State.CheckRepair allows 1<<62.
const maxRevision = 1<<62 + 1<<61

// configMapName returns the name of a group's ConfigMap. The prefixes differ, so that a hash cannot
// collide with a plain name.
func configMapName(group string) string {
	if name := "understudy-" + group; validation.IsDNS1123Subdomain(name) == nil {
		return name
	}
	return "understudy." + hash(group)
}

// label returns the form of a replica's name that is used in keys and in the name of its Lease. It
// has no dots, so the Leases of the groups bank and bank.s1 cannot collide.
func label(replica string) string {
	if validation.IsDNS1123Label(replica) == nil {
		return replica
	}
	return hash(replica)
}

func hash(name string) string {
	sum := sha256.Sum256([]byte(name))
	return hex.EncodeToString(sum[:20])
}

type groupJSON struct {
	ID             uint64        `json:"id,string"`
	Protocol       uint32        `json:"protocol,omitempty"`
	Level          string        `json:"level,omitempty"`
	FailureTimeout time.Duration `json:"failureTimeout,omitempty"`
	Durability     string        `json:"durability,omitempty"`
	Replaces       string        `json:"replaces,omitempty"`
	Recovered      bool          `json:"recovered,omitempty"`
	Reserved       bool          `json:"reserved,omitempty"`
	Development    bool          `json:"development,omitempty"`
	Forced         bool          `json:"forced,omitempty"`
}

type memberJSON struct {
	Name        string `json:"name"`
	Incarnation uint64 `json:"incarnation,string"`
}

func (m memberJSON) member() election.Member { return election.Member(m) }

type primaryJSON struct {
	memberJSON
	Epoch         uint64 `json:"epoch"`
	FirstOrderNum uint64 `json:"firstOrderNum,omitempty"`
	Versions      string `json:"versions,omitempty"`
}

type watermarkJSON struct {
	memberJSON
	OrderNum uint64 `json:"orderNum"`
}

type replicaJSON struct {
	memberJSON
	Addr          string `json:"addr,omitempty"`
	PeerAddr      string `json:"peerAddr,omitempty"`
	Host          string `json:"host,omitempty"`
	RecoveredFrom uint64 `json:"recoveredFrom,string,omitempty"`
	Passive       bool   `json:"passive,omitempty"`
	Versions      string `json:"versions,omitempty"`
	Protocol      uint32 `json:"protocol,omitempty"`
}

func toJSON(r election.Replica) replicaJSON {
	return replicaJSON{memberJSON(r.Member), r.Addr, r.PeerAddr, r.Host, r.RecoveredFrom, r.Passive, r.Versions,
		r.Protocol}
}

func (r replicaJSON) replica() election.Replica {
	return election.Replica{Member: r.member(), Addr: r.Addr, PeerAddr: r.PeerAddr, Host: r.Host,
		RecoveredFrom: r.RecoveredFrom, Passive: r.Passive, Versions: r.Versions, Protocol: r.Protocol}
}

// An entry is a stored registration.
type entry struct {
	replicaJSON
	Token    string        `json:"token"`    // identifies the call of Register
	Revision int64         `json:"revision"` // of the transaction that wrote the entry
	TTL      time.Duration `json:"ttl"`
}

// A record is a group's ConfigMap and its decoded contents. Its methods change only the ConfigMap,
// so during a transaction State and entries hold the previous values.
type record struct {
	election.State
	object  configMap // has no UID if it does not exist
	entries []entry   // sorted by name
	ignored []*election.MalformedError
}

// decodeRecord returns a *MalformedError if a key is invalid. It only omits a malformed
// registration or shard map, because neither affects which replica may be elected.
func decodeRecord(object configMap) (*record, error) {
	r := &record{object: object, State: election.State{Revision: 1}}
	for _, key := range slices.Sorted(maps.Keys(object.Data)) {
		if err := r.decodeKey(key, []byte(object.Data[key])); err != nil {
			bad := &election.MalformedError{Key: object.Name + "/" + key, Reason: err.Error()}
			if key != shardMapKey && !strings.HasPrefix(key, replicaPrefix) {
				return nil, bad
			}
			r.ignored = append(r.ignored, bad)
		}
	}
	if r.Epoch > uint64(r.Revision) || r.InSyncRevision > r.Revision { // an epoch could be used twice
		return nil, &election.MalformedError{Key: object.Name + "/" + revisionKey,
			Reason: "is missing or behind the group's record"}
	}
	slices.SortFunc(r.entries, func(a, b entry) int { return cmp.Compare(a.Name, b.Name) })
	for _, e := range r.entries {
		r.Replicas = append(r.Replicas, e.replica())
	}
	var unregistered []election.Replica
	for _, last := range r.Unregistered {
		if e, _ := r.entry(last.Name); e.member() != last.Member {
			unregistered = append(unregistered, last)
		}
	}
	r.Unregistered = unregistered
	slices.SortFunc(r.Unregistered, func(a, b election.Replica) int { return cmp.Compare(a.Name, b.Name) })
	slices.SortFunc(r.InSync, func(a, b election.Member) int { return cmp.Compare(a.Name, b.Name) })
	return r, nil
}

var (
	errOutOfRange = errors.New("is out of range")
	errWrongName  = errors.New("holds another replica's name")
)

// decodeKey adds one key to r. It ignores unknown keys.
func (r *record) decodeKey(key string, value []byte) error {
	switch {
	case key == revisionKey:
		err := json.Unmarshal(value, &r.Revision)
		return cmp.Or(err, errorIf(r.Revision < 1 || r.Revision > maxRevision, errOutOfRange))
	case key == fenceKey:
		err := json.Unmarshal(value, &r.InSyncRevision)
		return cmp.Or(err, errorIf(r.InSyncRevision < 0, errOutOfRange))
	case key == groupKey:
		err := json.Unmarshal(value, (*groupJSON)(&r.Group))
		return cmp.Or(err, r.Group.Validate())
	case key == primaryKey:
		var p primaryJSON
		err := json.Unmarshal(value, &p)
		r.Primary, r.Epoch, r.FirstOrderNum, r.Versions = p.member(), p.Epoch, p.FirstOrderNum, p.Versions
		return cmp.Or(err, r.Primary.Validate(), errorIf(p.Epoch == 0, errOutOfRange))
	case key == skippedKey:
		err := json.Unmarshal(value, &r.Skipped)
		slices.Sort(r.Skipped)
		return err
	case key == watermarkKey:
		var w watermarkJSON
		err := json.Unmarshal(value, &w)
		r.Watermark = election.Watermark{Member: w.member(), OrderNum: w.OrderNum}
		return cmp.Or(err, w.member().Validate())
	case key == shardMapKey:
		var m election.ShardMap
		err := json.Unmarshal(value, &m)
		if err = cmp.Or(err, m.Validate()); err == nil {
			r.ShardMap = m
		}
		return err
	case strings.HasPrefix(key, inSyncPrefix):
		var j replicaJSON
		err := json.Unmarshal(value, &j)
		r.InSync = append(r.InSync, j.member())
		if j.replica().Validate() == nil {
			r.Unregistered = append(r.Unregistered, j.replica()) // decodeRecord removes the registered ones
		}
		return cmp.Or(err, j.member().Validate(), errorIf(key != inSyncPrefix+label(j.Name), errWrongName))
	case strings.HasPrefix(key, replicaPrefix):
		var e entry
		err := json.Unmarshal(value, &e)
		err = cmp.Or(err, e.replica().Validate(), errorIf(key != replicaPrefix+label(e.Name), errWrongName))
		if err == nil {
			r.entries = append(r.entries, e)
		}
		return err
	}
	return nil
}

func errorIf(condition bool, err error) error {
	if condition {
		return err
	}
	return nil
}

// entry returns the registration that holds a name, or the zero entry.
func (r *record) entry(name string) (entry, bool) {
	i := slices.IndexFunc(r.entries, func(e entry) bool { return e.Name == name })
	if i < 0 {
		return entry{}, false
	}
	return r.entries[i], true
}

// next returns the revision of the transaction in progress.
func (r *record) next() int64 { return r.Revision + 1 }

func (r *record) set(key string, value any) { r.object.Data[key] = string(encode(value)) }

// startEpoch makes p the primary and returns the new epoch.
func (r *record) startEpoch(p election.Replica, first uint64) uint64 {
	epoch := uint64(r.next())
	r.set(primaryKey, primaryJSON{memberJSON(p.Member), epoch, first, p.Versions})
	return epoch
}

// advanceFence records a change of the group or its in-sync set.
func (r *record) advanceFence() { r.set(fenceKey, r.next()) }

func (r *record) addInSync(m election.Replica) { r.set(inSyncPrefix+label(m.Name), toJSON(m)) }

// removeInSync removes m, but no other incarnation of its name.
func (r *record) removeInSync(m election.Member) {
	if r.IsInSync(m) {
		delete(r.object.Data, inSyncPrefix+label(m.Name))
	}
}

func (r *record) clearInSync() {
	for _, m := range r.InSync {
		r.removeInSync(m)
	}
}

func (r *record) setSkipped(entries []string) {
	if delete(r.object.Data, skippedKey); len(entries) > 0 {
		r.set(skippedKey, entries)
	}
}
