package pages

import (
	"fmt"
	"math/rand/v2"
	"strings"
	"testing"
)

// The keys end within the heads, differ only in their padding, or share more than a summary holds.
func TestSearchesOfSimilarKeysMatchBTree(t *testing.T) {
	for _, shared := range []int{0, 5, maxPrefix - 4, maxPrefix, maxPrefix + 9} {
		random := rand.New(rand.NewPCG(uint64(shared), 0))
		randomKey := func() string {
			key := []byte(strings.Repeat("p", shared))
			if random.IntN(50) == 0 {
				key = key[:random.IntN(shared+1)]
			}
			for range random.IntN(14) {
				key = append(key, "\x00\x00a\xff"[random.IntN(4)])
			}
			return string(key)
		}

		p := newPair(t)
		value := make([]byte, maxInline+1)
		for step := 0; step < 20_000 && !t.Failed(); step++ {
			p.set(randomKey(), value[:maxInline+random.IntN(2)])
			p.read(randomKey(), 2)
			if step%3 == 0 {
				p.delete(randomKey())
			}
			if step%5000 == 4999 {
				for _, r := range collect(p.want.Ascend, randomKey(), 1000) {
					p.delete(r.key)
				}
			}
		}
		p.check()
	}
}

func BenchmarkMap(b *testing.B) {
	const rows = 200_000
	keys := make([]string, rows)
	for i, n := range rand.New(rand.NewPCG(1, 1)).Perm(rows) {
		keys[i] = fmt.Sprintf("orders\x00%07d/order", n)
	}

	for _, size := range []int{0, 100, 500} {
		value := make([]byte, size)
		m := new(Map[string])
		for _, key := range keys {
			m.Set(key, value)
		}
		b.Run(fmt.Sprint("Get/bytes=", size), func(b *testing.B) {
			for i := 0; b.Loop(); i++ {
				m.Get(keys[i%rows])
			}
		})
		b.Run(fmt.Sprint("Set/bytes=", size), func(b *testing.B) {
			for i := 0; b.Loop(); i++ {
				m.Set(keys[i%rows], value)
			}
		})
	}
}
