package wire

// ChainKey is the metadata key that lists the IDs of the groups blocked on a nested call. Handlers
// on every replica receive it, so that further nested calls can detect a cycle.
const ChainKey = "understudy-chain"
