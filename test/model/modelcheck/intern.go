package modelcheck

import "encoding/binary"

// part is a component of a state. An interned part is immutable and shared between states.
type part interface {
	appendTo([]byte) []byte
}

// pool interns parts. It assigns IDs in order of discovery, so searches are reproducible.
type pool[T part] struct {
	ids      map[string]uint32
	all      []T
	buf      []byte
	validate func(T) error // called once for each new part
}

func newPool[T part](validate func(T) error) *pool[T] {
	return &pool[T]{ids: map[string]uint32{}, validate: validate}
}

// intern returns the ID and the canonical instance of v.
func (p *pool[T]) intern(v T) (uint32, T, error) {
	p.buf = v.appendTo(p.buf[:0])
	if id, ok := p.ids[string(p.buf)]; ok {
		return id, p.all[id], nil
	}
	id := uint32(len(p.all))
	p.ids[string(p.buf)] = id
	p.all = append(p.all, v)
	if p.validate == nil {
		return id, v, nil
	}
	return id, v, p.validate(v)
}

func appendInts[T ~int | ~int8 | ~int64 | ~uint8 | ~uint32 | ~uint64](b []byte, vs ...T) []byte {
	for _, v := range vs {
		b = binary.AppendUvarint(b, uint64(v))
	}
	return b
}

func appendBools(b []byte, vs ...bool) []byte {
	for _, v := range vs {
		if v {
			b = append(b, 1)
		} else {
			b = append(b, 0)
		}
	}
	return b
}
