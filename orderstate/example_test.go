package orderstate_test

import (
	"fmt"

	"github.com/understudy-rpc/understudy/orderstate"
)

// A primary orders two messages and piggybacks the order on a reply. The client reflects it to the
// backup, which executes the messages in that order although they arrived reversed.
func Example() {
	history := func() *orderstate.History {
		h, err := orderstate.NewHistory(0, 0, nil, nil)
		if err != nil {
			panic(err)
		}
		return h
	}
	primary, err := orderstate.NewPrimary(history(), 1, 0, []orderstate.Replica{"S2"}, 32)
	if err != nil {
		panic(err)
	}
	backup, err := orderstate.NewBackup(history(), 1, 1)
	if err != nil {
		panic(err)
	}
	source := orderstate.NewSource()
	source.NewEpoch(1)

	// Open a session, and replicate its Open entry to the backup.
	opened, _, _ := primary.Open(orderstate.Nonce{'n'}, 0, nil, 1000)
	if _, err := backup.Receive(primary.Push(0)); err != nil {
		panic(err)
	}
	for _, id := range backup.Missing(10) {
		m, _ := primary.History().Lookup(id)
		backup.AddMessage(m)
	}
	_, held, _ := backup.Acknowledgement()
	if _, err := primary.Acknowledge("S2", 1, held); err != nil {
		panic(err)
	}
	if err := source.Start(1, primary.First(), primary.Stable(), nil); err != nil {
		panic(err)
	}

	message := func(q orderstate.SeqNum, body string) orderstate.Message {
		return orderstate.Message{MessageID: orderstate.MessageID{Session: opened.Session, SeqNum: q}, Body: body}
	}
	m1 := message(1, "m1")
	m2 := message(2, "m2")

	// The replicas receive the messages in different orders.
	primary.Order(m1, 2000)
	last, _, _ := primary.Order(m2, 3000)
	backup.AddMessage(m2)
	backup.AddMessage(m1)

	// The reply to m2 carries both entries. Sealing them is left out of this example.
	run := primary.Multicast(opened.Session, source.HeldUpTo(), last.OrderNum, nil)
	if err := source.Receive(orderstate.Announcement{Envelope: run.Envelope}); err != nil {
		panic(err)
	}
	fmt.Println("the source may", source.Accept(orderstate.Reply{Epoch: 1, OrderNum: last.OrderNum}))

	// The source's next message to the backup reflects it.
	destOrderInfo, _ := source.Multicast(0)
	fmt.Println("the source reflects", destOrderInfo[0].Envelope)
	if _, err := backup.Receive(run); err != nil {
		panic(err)
	}
	for {
		o, m, ok := backup.Next()
		if !ok {
			break
		}
		fmt.Println("the backup executes", o, m.Body)
	}
	// Output:
	// the source may accept
	// the source reflects [2..3]@1
	// the backup executes 1:open <nil>
	// the backup executes 2:1/1 m1
	// the backup executes 3:1/2 m2
}

// A replica restarts from its journal, is elected, and finally hands over to its peer.
func ExampleTakeover() {
	check := func(err error) {
		if err != nil {
			panic(err)
		}
	}
	history, err := orderstate.NewHistory(0, 0, nil, nil)
	check(err)
	backup, err := orderstate.RecoverBackup(history, 1, false)
	check(err)
	entry := orderstate.OrderInfo{OrderNum: 1, Kind: orderstate.Barrier, First: 1}
	starts := []orderstate.Start{{Epoch: 1, First: 1}}
	check(backup.Replay(starts, []orderstate.Ordered{{OrderInfo: entry, Epoch: 1}}, nil))

	takeover, err := backup.BeginTakeover(2, []orderstate.Replica{"S3"}, true)
	check(err)
	check(takeover.MergePeer(starts, nil)) // S3 has no further entries
	takeover.FinishPeer("S3")
	primary, tail, err := takeover.Complete(32)
	check(err)
	fmt.Println("first:", primary.First(), "to execute:", tail.Len(), "ready:", primary.ReadyToServe())

	_, err = primary.Acknowledge("S3", 2, 1)
	check(err)
	fmt.Println("ready:", primary.ReadyToServe())

	backup, err = primary.Demote()
	check(err)
	fmt.Println("stable after the handover:", backup.Stable())
	// Output:
	// first: 2 to execute: 1 ready: false
	// ready: true
	// stable after the handover: 1
}

// A replica has 20 entries from epoch 1, but the group started epoch 2 at entry 18.
func ExampleCountDiverged() {
	own := []orderstate.Start{{Epoch: 1, First: 1}}
	group := []orderstate.Start{{Epoch: 1, First: 1}, {Epoch: 2, First: 18}}
	fmt.Println(orderstate.EpochAt(group, 20))
	fmt.Println(orderstate.CountDiverged(own, 20, group))
	// Output:
	// 2
	// 3 <nil>
}
