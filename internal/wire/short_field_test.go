package wire

import (
	"bytes"
	"math/rand/v2"
	"strings"
	"testing"

	"google.golang.org/protobuf/encoding/protowire"
	"google.golang.org/protobuf/types/descriptorpb"

	"github.com/understudy-rpc/understudy/internal/format"
)

// randomEncoding returns fields of all kinds. A third of the results are damaged, at every depth.
func randomEncoding(random *rand.Rand, depth int) (b []byte) {
	for range random.IntN(5) {
		number := protowire.Number(random.IntN(4) + random.IntN(2)*random.IntN(40))
		switch kind := random.IntN(9); {
		case kind == 0:
			b = append(b, fixedField(number, random.Uint32())...)
		case kind == 1:
			b = protowire.AppendFixed64(protowire.AppendTag(b, number, protowire.Fixed64Type), random.Uint64())
		case kind == 2:
			text := make([]byte, random.IntN(12))
			for i := range text {
				text[i] = byte(' ' + random.IntN(95))
			}
			b = append(b, bytesField(number, string(text))...)
		case kind == 3 && random.IntN(10) == 0:
			lengths := []int{127, 128, 300, 16<<10 - 1, 16 << 10}
			b = append(b, bytesField(number, strings.Repeat("x", lengths[random.IntN(len(lengths))]))...)
		case kind == 4 && depth > 0:
			b = append(b, groupField(number, string(randomEncoding(random, depth-1)))...)
		case kind > 6 && depth > 0:
			b = append(b, bytesField(number, string(randomEncoding(random, depth-1)))...)
		default:
			b = append(b, varintField(number, random.Uint64()>>random.IntN(65))...)
		}
	}

	switch damage := random.IntN(6); {
	case damage == 0 && len(b) > 0:
		b[random.IntN(len(b))] = byte(random.Uint32())
	case damage == 1 && len(b) > 0:
		b = b[:random.IntN(len(b))]
	}
	return b
}

func TestShortFieldAgreesWithProtowire(t *testing.T) {
	t.Parallel()
	random := rand.New(rand.NewPCG(1, 1))
	parsed := 0
	for range 50_000 {
		b := randomEncoding(random, 1)
		number, content, size := ShortField(b)
		if size == 0 {
			continue
		}
		parsed++

		wantNumber, kind, wantSize := protowire.ConsumeField(b)
		var want []byte
		if kind == protowire.BytesType {
			want, _ = protowire.ConsumeBytes(b[1:])
		}
		hasContent := bytes.Equal(content, want) && (content == nil) == (want == nil)
		if number != wantNumber || size != wantSize || !hasContent {
			t.Fatalf("%.40x: field %d has %d bytes, want field %d with %d", b, number, size, wantNumber, wantSize)
		}
	}
	if parsed < 10_000 {
		t.Errorf("only %d fields were short", parsed)
	}
}

// Journals store the sums, so no shortcut may change one.
func TestPortableSumMatchesItsDefinition(t *testing.T) {
	t.Parallel()
	random := rand.New(rand.NewPCG(2, 2))
	for range 50_000 {
		b := randomEncoding(random, 4)
		for _, depth := range []int{2, format.MaxSortDepth} {
			if got, want := sumValue(b, depth), definedValueSum(b, depth); got != want {
				t.Fatalf("%.100x at depth %d: got %v, want %v", b, depth, got, want)
			}
		}
	}
}

// definedValueSum is sumValue without shortcuts.
func definedValueSum(b []byte, depth int) valueSum {
	if v, size := definedMessageSum(b, depth); size == len(b) && !isPadding(b) {
		return v
	}
	return valueSum{sum: sumBytes(b), inList: true}
}

func definedMessageSum(b []byte, depth int) (v valueSum, size int) {
	if depth == 0 {
		return v, -1
	}
	var f fieldSum
	endField := func() {
		if f.packed != nil {
			f.entries += definedValueSum(f.packed, depth-1).sum
			f.packed = nil
		}
		f.addTo(&v, depth-1)
	}

	for size < len(b) {
		number, kind, n := protowire.ConsumeTag(b[size:])
		if n < 0 {
			return v, -1
		}
		if kind == protowire.EndGroupType {
			break
		}
		if number != f.number {
			endField()
			f = fieldSum{number: number}
		}
		size += n
		n = addDefinedValue(&f, kind, b[size:], depth-1)
		if n < 0 {
			return v, -1
		}
		size += n
	}
	endField()
	v.sum = mix(v.sum)
	return v, size
}

func addDefinedValue(f *fieldSum, kind protowire.Type, b []byte, depth int) int {
	switch kind {
	case protowire.BytesType:
		contents, size := protowire.ConsumeBytes(b)
		f.add(definedValueSum(contents, depth))
		return size
	case protowire.StartGroupType:
		v, size := definedMessageSum(b, depth)
		if size < 0 {
			return size
		}
		f.add(v)
		number, _, endSize := protowire.ConsumeTag(b[size:])
		if number != f.number {
			return -1
		}
		return size + endSize
	}

	size := protowire.ConsumeFieldValue(f.number, kind, b)
	if size > 0 {
		f.packed = append(f.packed, b[:size]...)
	}
	return size
}

func TestLayoutAgreesWithItsDescriptor(t *testing.T) {
	t.Parallel()
	messages := descriptorpb.File_google_protobuf_descriptor_proto.Messages()
	for i := range messages.Len() {
		d := messages.Get(i)
		l := layoutOf(d)
		for n := protowire.MinValidNumber; n < 1000; n++ {
			f := d.Fields().ByNumber(n)
			var want *layout
			if f != nil && f.Message() != nil {
				want = layoutOf(f.Message())
			}
			got := l.field(n)
			hasLayout := (got == nil) == (want == nil) && (got == nil || got.desc == want.desc)
			if l.declares(n) != (f != nil) || !hasLayout {
				t.Errorf("the layout of %s is wrong about field %d", d.Name(), n)
			}
		}
	}
}

func BenchmarkPortableSum(b *testing.B) {
	item := bytesField(1, "product/00012345") + varintField(2, 3) + bytesField(3, "A plain description of an item")
	row := []byte(bytesField(1, "customer/4711") + varintField(2, 1<<40) + strings.Repeat(bytesField(3, item), 8))
	for name, sum := range map[string]func([]byte, int) valueSum{"actual": sumValue, "definition": definedValueSum} {
		b.Run(name, func(b *testing.B) {
			for b.Loop() {
				sum(row, format.MaxSortDepth)
			}
		})
	}
}
