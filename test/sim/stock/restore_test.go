package stock

import (
	"testing"

	"github.com/understudy-rpc/understudy/journal"
	"github.com/understudy-rpc/understudy/understudytest"
)

func TestOnlyALibraryClientLearnsOfARestore(t *testing.T) {
	run(t, func(t *testing.T) {
		c := newLedgers(t, understudytest.Journals(journal.Sync))
		stock := c.DialStock("stock", []int{0}, withRetries)
		library := c.Dial("library")

		expect(t, call(stock, "Add", "saved", key, "saved"), "1")
		snapshot, err := c.SaveSnapshot()
		if err != nil {
			t.Fatal(err)
		}
		expect(t, call(stock, "Add", "lost", key, "lost"), "2")
		expect(t, call(library, "Add", "lost too"), "3")

		for i := range 3 {
			c.Kill(i)
			c.LoseDisk(i)
		}
		wait := c.RestoreSnapshot(0, snapshot)
		c.Start(1)
		c.Start(2)
		if err := wait(); err != nil {
			t.Fatal(err)
		}
		c.AwaitInSync(3)

		// The stock client receives the number 2 for a second time, and no error.
		expect(t, call(stock, "Add", "new", key, "new"), "2")
		expect(t, call(library, "Add", "refused"), "DataLoss")
		expect(t, linesAt(c, 0), ":saved :new")
	})
}
