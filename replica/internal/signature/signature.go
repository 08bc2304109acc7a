// Package signature proves that a call comes from a handler of the service that receives it, as
// internal methods and the reserve of the state quota require.
//
// A handler reaches its own service only through the outbox. The primary that delivers such a call
// signs it with a random key that its process never stores. The receiver obtains that key from the
// sender's peer port, which only replicas may use. A signature covers one request with one sequence
// number of one session, so whoever observes it can at most send a duplicate.
package signature

import (
	"context"
	"crypto/hmac"
	"crypto/rand"
	"crypto/sha256"
	"errors"
	"fmt"
	"strings"
	"sync"
	"sync/atomic"
	"time"
)

// MetadataKey is the key of the signature in the metadata of an RPC. The value is the ID of the
// sender's key, the HMAC, the sender's group, a zero byte and the sender's name.
const MetadataKey = "understudy-signature-bin"

const (
	idSize = 8 // bytes
	// maxSenders bounds the stored keys. It exceeds the number of replicas of the largest service.
	maxSenders = 1024
	// fetchInterval limits how often forged signatures can make a replica contact one sender.
	fetchInterval = 100 * time.Millisecond
	fetchTimeout  = 2 * time.Second
)

// ErrInvalid reports that a signature is malformed, or was not made for the call.
var ErrInvalid = errors.New("invalid signature")

var errUnknownKey = errors.New("the sender has another key")

// A Sender names a replica.
type Sender struct{ Group, Replica string }

// A Call is what a signature covers.
type Call struct {
	Group           string // the name of the receiving group
	Session, SeqNum uint64
	Method          string
	Request         []byte
}

// key is a signing key. Its ID tells an outdated key from an invalid signature.
type key struct {
	id     string
	secret []byte
}

func newKey(secret []byte) *key {
	sum := sha256.Sum256(secret)
	return &key{string(sum[:idSize]), secret}
}

func (k *key) hasID(id string) bool { return k != nil && k.id == id }

func (k *key) sum(c Call) []byte {
	mac := hmac.New(sha256.New, k.secret)
	_, _ = fmt.Fprintf(mac, "%q %d %d %q ", c.Group, c.Session, c.SeqNum, c.Method) // a hash never fails
	mac.Write(c.Request)
	return mac.Sum(nil)
}

// Peers gives a Keyring access to the other replicas of the service.
type Peers interface {
	// Locate returns the peer address of a sender. It fails unless the service has that replica.
	Locate(ctx context.Context, s Sender) (addr string, err error)
	// FetchKey returns the Secret of the replica at addr.
	FetchKey(ctx context.Context, addr string) ([]byte, error)
}

// A Keyring holds a replica's own key and those of the senders that have called it. It is safe for
// concurrent use.
type Keyring struct {
	self  Sender
	own   *key
	peers Peers

	mu      sync.Mutex // guards senders
	senders map[Sender]*senderKey
}

// senderKey is the latest key that was fetched from one sender.
type senderKey struct {
	key       atomic.Pointer[key]
	fetching  chan struct{} // a cancelable mutex; guards fetchedAt
	fetchedAt time.Time
}

// NewKeyring returns a Keyring with a new key.
func NewKeyring(self Sender, peers Peers) *Keyring {
	secret := make([]byte, sha256.Size)
	_, _ = rand.Read(secret) // documented never to fail
	return &Keyring{self: self, own: newKey(secret), peers: peers, senders: map[Sender]*senderKey{}}
}

// Secret returns the replica's own key, which only other replicas of the service may see.
func (r *Keyring) Secret() []byte { return r.own.secret }

// Sign returns the value of MetadataKey for c.
func (r *Keyring) Sign(c Call) string {
	return r.own.id + string(r.own.sum(c)) + r.self.Group + "\x00" + r.self.Replica
}

// IsOwn reports whether signature names this replica's key. It does not verify the signature.
func (r *Keyring) IsOwn(signature string) bool { return strings.HasPrefix(signature, r.own.id) }

// HasKey reports whether Verify can check signature without fetching a key.
func (r *Keyring) HasKey(signature string) bool {
	id, _, sender, ok := parse(signature)
	if !ok {
		return false
	}
	return r.own.hasID(id) || r.storedKey(sender).hasID(id)
}

// parse splits a value of MetadataKey.
func parse(signature string) (id, sum string, sender Sender, ok bool) {
	if len(signature) < idSize+sha256.Size {
		return "", "", Sender{}, false
	}
	sender.Group, sender.Replica, ok = strings.Cut(signature[idSize+sha256.Size:], "\x00")
	return signature[:idSize], signature[idSize : idSize+sha256.Size], sender, ok
}

// Verify returns nil if a replica of the service has made signature for c, and ErrInvalid if none
// has. Any other error means that the sender's key is unavailable, which may be temporary.
func (r *Keyring) Verify(ctx context.Context, signature string, c Call) error {
	id, sum, sender, ok := parse(signature)
	if !ok {
		return ErrInvalid
	}
	k, err := r.keyOf(ctx, sender, id)
	if err != nil {
		return err
	}
	if !hmac.Equal([]byte(sum), k.sum(c)) {
		return ErrInvalid
	}
	return nil
}

// keyOf returns the sender's key with the given ID, and fetches it if necessary.
func (r *Keyring) keyOf(ctx context.Context, s Sender, id string) (*key, error) {
	if r.own.hasID(id) {
		return r.own, nil
	}
	if k := r.storedKey(s); k.hasID(id) {
		return k, nil
	}
	addr, err := r.peers.Locate(ctx, s) // first, so that an invented sender takes no memory
	if err != nil {
		return nil, err
	}
	entry := r.entryOf(s)
	select {
	case entry.fetching <- struct{}{}:
		defer func() { <-entry.fetching }()
	case <-ctx.Done():
		return nil, ctx.Err()
	}
	if !entry.key.Load().hasID(id) && time.Since(entry.fetchedAt) >= fetchInterval {
		// A caller that could cancel the fetch would use up the interval of the real sender.
		ctx, cancel := context.WithTimeout(context.WithoutCancel(ctx), fetchTimeout)
		defer cancel()
		secret, err := r.peers.FetchKey(ctx, addr)
		entry.fetchedAt = time.Now()
		if err != nil {
			return nil, err
		}
		entry.key.Store(newKey(secret))
	}
	if k := entry.key.Load(); k.hasID(id) {
		return k, nil
	}
	return nil, errUnknownKey
}

// storedKey returns the latest key of a sender, or nil.
func (r *Keyring) storedKey(s Sender) *key {
	r.mu.Lock()
	defer r.mu.Unlock()
	if entry := r.senders[s]; entry != nil {
		return entry.key.Load()
	}
	return nil
}

func (r *Keyring) entryOf(s Sender) *senderKey {
	r.mu.Lock()
	defer r.mu.Unlock()
	if r.senders[s] == nil {
		if len(r.senders) >= maxSenders { // most of them have left the service
			clear(r.senders)
		}
		r.senders[s] = &senderKey{fetching: make(chan struct{}, 1)}
	}
	return r.senders[s]
}
