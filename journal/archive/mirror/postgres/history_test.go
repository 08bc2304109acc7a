//go:build postgres

package postgres

import (
	"os"
	"regexp"
	"strings"
	"testing"

	"github.com/understudy-rpc/understudy"
	"github.com/understudy-rpc/understudy/journal/archive/mirror"
)

// documentedSQL returns the first block of SQL after a heading of a page under docs.
func documentedSQL(t *testing.T, page, heading string) string {
	text, err := os.ReadFile("../../../../docs/" + page)
	check(t, err)
	match := regexp.MustCompile("(?s)\n## " + heading + "\n.*?```sql\n(.*?)```").FindSubmatch(text)
	if match == nil {
		t.Fatalf("%s has no SQL under the heading %q", page, heading)
	}
	return string(match[1])
}

func TestPruningDeletesOnlyFromNamedHistories(t *testing.T) {
	firstCatalog, err := os.ReadFile("testdata/first-catalog.sql")
	check(t, err)

	for name, setup := range map[string]string{
		"new database": `SELECT`,
		"catalog whose function prunes all": `SET ROLE SERVICE;` + string(firstCatalog) +
			`INSERT INTO understudy.layout VALUES (1); RESET ROLE`,
	} {
		t.Run(name, func(t *testing.T) {
			d := newDatabase(t)
			d.useOwnDatabase()
			d.query(setup)
			for _, table := range []string{"trades", "balances", "orders", "levels"} {
				d.commit(mirror.Change{Table: table, Key: "a", After: []byte{}})
			}
			const counts = `SELECT (SELECT count(*) FROM SERVICE_history.trades), count(*) FROM SERVICE_history.orders`

			_, err := d.conn.Exec(t.Context(), `SELECT understudy.prune_history($1, now())`, d.service)
			d.expectError(err, "append the names of the tables")
			_, err = d.conn.Exec(t.Context(), `SELECT understudy.prune_history($1, now(), 'orders', 'typo')`, d.service)
			d.expectError(err, "no table 'typo' of the service 'SERVICE'")
			d.expect(counts, "1|1")

			statement := documentedSQL(t, "guides/mirror.md", "Prune the history")
			d.expect(strings.ReplaceAll(statement, "exchange", "SERVICE"), "3")
			d.expect(counts, "1|0")
		})
	}
}

// A reset passes over the changes that an outage of the bucket has kept out of the archive.
func TestDocumentedQueryFindsEveryRowThatOutlastsAGap(t *testing.T) {
	d := newDatabase(t)
	put := func(key understudy.Path) mirror.Change { return d.put(key, "cents: 7") }
	expire := func(key understudy.Path) mirror.Change {
		return mirror.Change{Table: "rows", Key: key, Before: put(key).After}
	}

	d.commit(put("1-before"), put("2-expires-in-gap"), put("3-spans-gap"))
	d.commit(expire("1-before"))
	base := d.at
	base.Entry += 100
	check(t, d.commitBatch(mirror.Batch{From: d.at, To: base, Reset: "gap"},
		put("3-spans-gap"), put("4-added-in-gap"), put("5-added-in-gap-and-expired")))
	d.commit(expire("5-added-in-gap-and-expired"), put("6-after"))

	query := strings.NewReplacer("bank", "SERVICE", "postings", "rows", ";", "").
		Replace(documentedSQL(t, "guides/mirror.md", "Keep old rows only in SQL"))
	d.expect(query+" ORDER BY 1",
		"1-before|7\n2-expires-in-gap|7\n3-spans-gap|7\n4-added-in-gap|7\n5-added-in-gap-and-expired|7\n6-after|7")
}

func TestDocumentedErasureFindsNamesAndIntegers(t *testing.T) {
	d := newDatabase(t)
	d.tables["orders"] = newRowType(t, "account string")
	d.commit(mirror.Change{Table: "orders", Key: "order", After: []byte{}})
	for _, account := range []any{"eve", 42, -42, "ada", 420, -420} {
		d.commit(mirror.Change{Table: "balances", Key: understudy.Key(account, "USD"), After: []byte{}})
	}

	d.query(strings.ReplaceAll(documentedSQL(t, "guides/mirror.md", "Erase a person"), "exchange", "SERVICE"))
	d.expect(`SELECT _key FROM SERVICE_history.balances ORDER BY _id`,
		"ada/USD\n00000000000000000420/USD\n-18446744073709551196/USD")
}
