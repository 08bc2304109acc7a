// Package transfer sends checkpoints to other replicas, and stages them from any source.
//
// To stage a state is to store and verify all of it before the replica gives up its own. Every
// source yields a [Staged], which package node then installs:
//
//	a donor                          [Stager.Fetch]
//	a journal, own or an old group's [FromJournal], optionally followed by [FetchLog]
//	a snapshot file                  [SnapshotJournal], then as a journal
//
// A further source only has to write its checkpoint through [Stager.Stage].
package transfer
