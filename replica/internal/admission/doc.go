// Package admission decides whether a replica accepts a caller's work. The replica that receives
// the work asks two questions before it is ordered: whether the memory that it holds fits the share
// of its user, and whether it will start soon.
//
// A user is whoever pays for the work; see [User]. A principal is a user only once the replica has
// verified it, so nobody can spend another's share by claiming its name.
//
// A user's share is three quarters of what the other users leave of a capacity. The last eighth of
// the capacity is a reserve, which gives every user a minimum share; see [Usage]. This is the
// dynamic threshold of a shared-memory switch (Choudhury and Hahne, 1998). The [Ledger] applies it
// to the replica's memory.
//
// A share shrinks when other users arrive. Calls end by themselves, but streams and sessions do
// not, so the ledger ends those, from the largest user first. A [Holding] is all the memory of one
// stream. A stream is blocked while it waits for its receiver to read. A user first loses its
// blocked streams, then its other streams, and then its newest sessions. The streams that cost the
// most go first, and among blocked ones of similar cost, those that have been blocked longest. A
// stream costs its size, plus that of the user's streams that were aborted while it has been
// blocked. Whatever streams and sessions hold, the user's calls have room for a quarter of its
// share.
//
// The queueing delay of a call is the time for which it waits before it starts. Pushback is the
// time for which a rejected caller should wait before it retries (gRFC A6).
//
// # Limits
//
// The memory limit does not cover everything:
//
//   - Shares are checked at admission. Callers can exceed the limit by the minimum shares of
//     hundreds of users, and by the windows of each ordered stream until it is aborted. Each
//     message costs 128 bytes more than its size, so a window of empty messages costs 4 MiB.
//   - The library cannot charge what a handler keeps outside StreamState, such as its variables or
//     the view of a unary read that blocks.
//   - gRPC buffers unread replies and unrequested input. If an interceptor wraps a stock client's
//     ordered stream, gRPC also decodes each message before it is charged.
package admission
