package wire

// ChainKey is the metadata key that lists a nested call after the calls that wait for it. Each
// value is a unique call ID, which starts with the calling group's ID in hexadecimal and a hyphen,
// then a space and the called group's name. Handlers always receive it, so that their own nested
// calls can detect a cycle instead of deadlocking.
const ChainKey = "understudy-chain"

// MaxDeadlockProbes is the maximum number of deadlock probes in one message.
const MaxDeadlockProbes = 128
