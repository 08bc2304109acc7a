package wire

import (
	"bytes"
	"strings"
	"testing"

	"google.golang.org/protobuf/encoding/protowire"
	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/types/descriptorpb"
)

func varintField(n protowire.Number, v uint64) string {
	return string(protowire.AppendVarint(protowire.AppendTag(nil, n, protowire.VarintType), v))
}

func fixedField(n protowire.Number, v uint32) string {
	return string(protowire.AppendFixed32(protowire.AppendTag(nil, n, protowire.Fixed32Type), v))
}

func bytesField(n protowire.Number, contents string) string {
	return string(protowire.AppendString(protowire.AppendTag(nil, n, protowire.BytesType), contents))
}

func groupField(n protowire.Number, contents string) string {
	return string(protowire.AppendGroup(protowire.AppendTag(nil, n, protowire.StartGroupType), n, []byte(contents)))
}

func mapEntry(key, value string) string {
	return bytesField(5, bytesField(1, key)+bytesField(2, value))
}

// atEveryDepth calls check with the sums of a and b, and of messages that contain them.
func atEveryDepth(a, b string, check func(a, b uint32)) {
	for _, wrap := range []func(string) string{
		func(m string) string { return m },
		func(m string) string { return bytesField(7, "first") + bytesField(7, m) },
		func(m string) string { return groupField(9, m) },
		func(m string) string { return mapEntry("a", "") + mapEntry("key", m) },
	} {
		a = wrap(a)
		b = wrap(b)
		check(PortableSum([]byte(a)), PortableSum([]byte(b)))
	}
}

func TestPortableSumIgnoresTheChoicesOfEncoders(t *testing.T) {
	t.Parallel()
	name := bytesField(1, "name")
	count := varintField(3, 300)
	for choice, m := range map[string][2]string{
		"order of fields":  {name + count, count + name},
		"order of a map":   {mapEntry("a", "1") + mapEntry("b", "2"), mapEntry("b", "2") + mapEntry("a", "1")},
		"omitted value":    {mapEntry("a", ""), bytesField(5, bytesField(1, "a"))},
		"zero values":      {name, name + varintField(3, 0) + fixedField(4, 0) + bytesField(6, "")},
		"packed varints":   {varintField(3, 0) + count, bytesField(3, "\x00\xac\x02")},
		"packed zero":      {varintField(3, 0), bytesField(3, "\x00")},
		"packed fixed":     {fixedField(4, 1) + fixedField(4, 2), bytesField(4, "\x01\x00\x00\x00\x02\x00\x00\x00")},
		"packed as a pair": {varintField(3, 8) + varintField(3, 1), bytesField(3, varintField(1, 1))},
	} {
		atEveryDepth(m[0], m[1], func(a, b uint32) {
			if a != b {
				t.Errorf("%s: the sums are %#x and %#x", choice, a, b)
			}
		})
	}
}

func TestPortableSumDependsOnTheValues(t *testing.T) {
	t.Parallel()
	first := bytesField(5, varintField(3, 1))
	second := bytesField(5, varintField(3, 2))
	for difference, m := range map[string][2]string{
		"number":            {varintField(1, 1), varintField(1, 2)},
		"field":             {varintField(1, 1), varintField(2, 1)},
		"added field":       {varintField(1, 1), varintField(1, 1) + varintField(2, 1)},
		"swapped fields":    {varintField(1, 1) + varintField(2, 2), varintField(1, 2) + varintField(2, 1)},
		"text":              {bytesField(1, "nine bytes"), bytesField(1, "nine bytez")},
		"trailing zero":     {bytesField(1, "a"), bytesField(1, "a\x00")},
		"swapped values":    {mapEntry("a", "1") + mapEntry("b", "2"), mapEntry("a", "2") + mapEntry("b", "1")},
		"repeated pair":     {mapEntry("a", "1"), mapEntry("a", "1") + mapEntry("a", "1")},
		"order of numbers":  {varintField(1, 1) + varintField(1, 2), varintField(1, 2) + varintField(1, 1)},
		"order of strings":  {bytesField(1, "a") + bytesField(1, "b"), bytesField(1, "b") + bytesField(1, "a")},
		"order of messages": {first + second, second + first},
	} {
		atEveryDepth(m[0], m[1], func(a, b uint32) {
			if a == b {
				t.Errorf("%s: both sums are %#x", difference, a)
			}
		})
	}
}

func TestPortableSumDoesNotAllocate(t *testing.T) {
	encoded := []byte(varintField(1, 300) + mapEntry("key", strings.Repeat("x", 1000)))
	if n := testing.AllocsPerRun(10, func() { PortableSum(encoded) }); n > 0 {
		t.Errorf("PortableSum made %v allocations", n)
	}
}

// Sorting the fields, as a release does that knows a message, must not change its sum.
func FuzzPortableSum(f *testing.F) {
	f.Add([]byte(varintField(3, 1) + bytesField(1, "name") + groupField(20, mapEntry("a", "b"))))
	f.Fuzz(func(t *testing.T, b []byte) {
		PortableSum(b)
		m := new(descriptorpb.FieldDescriptorProto)
		if proto.Unmarshal(b, m) != nil || len(m.ProtoReflect().GetUnknown()) > 0 {
			return
		}
		encoded, _ := deterministic.Marshal(m)
		if sorted := Canonical(m, bytes.Clone(encoded)); PortableSum(sorted) != PortableSum(encoded) {
			t.Errorf("%x and %x have different sums", encoded, sorted)
		}
	})
}
