package budget

import (
	"testing"
)

const testLimit = 128 << 20

func TestLogAndCallersKeepTheirMinimum(t *testing.T) {
	t.Parallel()
	b := New(testLimit)
	b.Log.Set(testLimit / 2)
	if b.CallerLimit() != testLimit/2 {
		t.Errorf("CallerLimit = %d, want what the log leaves", b.CallerLimit())
	}
	b.Streams.Add(10 * testLimit)
	b.Log.Set(testLimit)
	if b.LogLimit() != testLimit/8 || b.CallerLimit() != testLimit/8 {
		t.Errorf("LogLimit = %d, CallerLimit = %d; want an eighth each", b.LogLimit(), b.CallerLimit())
	}
}

func TestSubAccountChargesParent(t *testing.T) {
	t.Parallel()
	b := Unbounded()
	sub := SubAccount(&b.Streams)
	sub.Add(7)
	b.Streams.Add(1)
	sub.Add(-2)
	(*Account)(nil).Add(3)
	if sub.Bytes() != 5 || b.Streams.Bytes() != 6 || b.Used() != 6 {
		t.Errorf("sub-account, parent, total = %d, %d, %d; want 5, 6, 6", sub.Bytes(), b.Streams.Bytes(), b.Used())
	}
}
