package method

import (
	"maps"
	"slices"
	"strings"

	pb "github.com/understudy-rpc/understudy/proto/understudy/v1"
)

// Manifest holds the options of a replica's methods, by full method name.
type Manifest map[string]*pb.MethodOptions

// Add records the resolved options of a method. Ordered is implied by the others.
func (m Manifest) Add(fullMethod string, o *Options) {
	m[fullMethod] = &pb.MethodOptions{Method: fullMethod, Key: o.Key, ReadOnly: o.ReadOnly, OneWay: o.OneWay,
		PrimaryOnly: o.PrimaryOnly}
}

// List returns the entries sorted by name. The caller must not modify them.
func (m Manifest) List() []*pb.MethodOptions {
	return slices.SortedFunc(maps.Values(m), func(a, b *pb.MethodOptions) int {
		return strings.Compare(a.GetMethod(), b.GetMethod())
	})
}

// Conflict is a method whose options differ between two manifests.
type Conflict struct {
	Method       string
	Local, Other string // the options in readable form
}

// Compare returns the first method of other that has different options in m, or nil. It ignores
// methods that only one side has, so that an upgrade can add and remove methods.
func (m Manifest) Compare(other []*pb.MethodOptions) *Conflict {
	for _, o := range other {
		if local, ok := m[o.GetMethod()]; ok && describe(local) != describe(o) {
			return &Conflict{o.GetMethod(), describe(local), describe(o)}
		}
	}
	return nil
}

func describe(o *pb.MethodOptions) string {
	text := "no key"
	if len(o.GetKey()) > 0 {
		text = "key " + strings.Join(o.GetKey(), ",")
	}
	if o.GetReadOnly() {
		text += ", read-only"
	}
	if o.GetOneWay() {
		text += ", one-way"
	}
	if o.GetPrimaryOnly() {
		text += ", primary-only"
	}
	return text
}
