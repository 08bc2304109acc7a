// Package fleet starts and measures the processes of one system: its servers and one client.
//
// [Fleet.Window] measures a period of load, and [Fleet.Trial] a failover. Both wait until every
// server has executed the calls, so that no system gains from work that it defers or loses. A Fleet
// is not safe for concurrent use.
package fleet
