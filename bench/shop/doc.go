// Package shop is the application of the benchmark orders. Its logic is written once, over four
// stores: Understudy's tables, PostgreSQL, go-memdb, and Go maps with B-trees. Each has two indexes
// on the customers, the items and the orders.
package shop
