package signature

import (
	"context"
	"errors"
	"testing"
	"testing/synctest"
	"time"
)

// onePeer is a service whose only other replica is sender.
type onePeer struct {
	sender  *Keyring
	fetches int
}

func (p *onePeer) Locate(_ context.Context, s Sender) (string, error) {
	if s != p.sender.self {
		return "", errors.New("no such replica")
	}
	return "addr", nil
}

func (p *onePeer) FetchKey(context.Context, string) ([]byte, error) {
	p.fetches++
	return p.sender.Secret(), nil
}

var (
	sender = Sender{"bank.s1", "a"}
	credit = Call{"bank.s2", 1, 2, "/Bank/Credit", []byte("ann")}
)

func TestSignatureCoversOneCall(t *testing.T) {
	peers := &onePeer{sender: NewKeyring(sender, nil)}
	receiver := NewKeyring(Sender{"bank.s2", "a"}, peers)
	signature := peers.sender.Sign(credit)
	if err := receiver.Verify(t.Context(), signature, credit); err != nil {
		t.Fatal(err)
	}
	for _, change := range []func(*Call){
		func(c *Call) { c.Group = "bank.s3" },
		func(c *Call) { c.Session++ },
		func(c *Call) { c.SeqNum++ },
		func(c *Call) { c.Method = "/Bank/Debit" },
		func(c *Call) { c.Request = []byte("eve") },
	} {
		other := credit
		change(&other)
		if err := receiver.Verify(t.Context(), signature, other); !errors.Is(err, ErrInvalid) {
			t.Errorf("Verify(%+v) = %v, want ErrInvalid", other, err)
		}
	}
	for n := range idSize + 32 + len(sender.Group) {
		if err := receiver.Verify(t.Context(), signature[:n], credit); !errors.Is(err, ErrInvalid) {
			t.Errorf("the first %d bytes: got %v, want ErrInvalid", n, err)
		}
	}
	if peers.fetches != 1 {
		t.Errorf("the key was fetched %d times", peers.fetches)
	}
}

func TestForgedSignaturesAreBoundedAndRestartedSenderIsAccepted(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		peers := &onePeer{sender: NewKeyring(sender, nil)}
		receiver := NewKeyring(Sender{"bank.s2", "a"}, peers)
		for _, claimed := range []Sender{sender, sender, sender, receiver.self, {"other", "a"}} {
			if receiver.Verify(t.Context(), NewKeyring(claimed, nil).Sign(credit), credit) == nil {
				t.Errorf("a forged signature of %v was accepted", claimed)
			}
		}
		if peers.fetches != 1 || len(receiver.senders) != 1 {
			t.Errorf("got %d fetches and %d stored senders, want 1 of each", peers.fetches, len(receiver.senders))
		}
		peers.sender = NewKeyring(sender, nil)
		signature := peers.sender.Sign(credit)
		if err := receiver.Verify(t.Context(), signature, credit); errors.Is(err, ErrInvalid) {
			t.Error("a real call was finally denied")
		}
		time.Sleep(fetchInterval)
		if err := receiver.Verify(t.Context(), signature, credit); err != nil {
			t.Error(err)
		}
	})
}
