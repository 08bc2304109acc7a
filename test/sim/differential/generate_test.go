package differential

import (
	"fmt"
	"slices"
	"testing"

	"google.golang.org/protobuf/proto"
)

// A change to the generator, or to Script.isValid, must not silently stop testing a feature.
func TestGeneratorCoversEveryFeature(t *testing.T) {
	missing := map[string]bool{"queue": true, "overload": true, "server MaxRecv": true, "server MaxSend": true,
		"slow link": true, "pipeline": true}
	for name := range serverInterceptors {
		missing["server "+name] = true
	}
	linkAt := func(name, position string, class Class) string { return fmt.Sprint(name, ", ", position, ", ", class) }
	for _, name := range linkNames {
		for _, position := range []string{"first", "later", "replicated"} {
			for _, class := range []Class{Ordered, ReadOnly, Ordinary} {
				missing[linkAt(name, position, class)] = true
			}
		}
	}
	for name := range clientInterceptors {
		missing["client "+name] = true
	}
	for _, a := range slices.Concat(actionsBefore, actionsAfter, []Action{AnswerRead}) {
		missing["action "+string(a)] = true
	}
	tokenFeatures := func(s Script, t Token) map[string]bool {
		return map[string]bool{
			"dial credentials": s.Credentials == DialOption, "bundle": s.Credentials == Bundle,
			"call credentials": t.Option, "own token": t.Own, "blocking credentials": t.Block > 0,
			"failing credentials": t.Failure != "", "token with TLS": t.NeedsTLS && s.Secure,
			"token without TLS": t.NeedsTLS && !s.Secure, "token and kill": t.Own && s.Kill > 0,
			"principal and token": s.Principals && t.Own, "principal and kill": s.Principals && s.Kill > 0,
		}
	}
	for name := range tokenFeatures(Script{}, Token{}) {
		missing[name] = true
	}
	combination := func(way Way, kind Kind, class Class, tables, kill bool) string {
		return fmt.Sprintf("%s, %s, %s, tables=%t, kill=%t", way, kind, class, tables, kill)
	}
	liveRead := func(way Way, live Live, kill bool) string { return fmt.Sprintf("%s, %s, kill=%t", way, live, kill) }
	for way := range loads {
		for _, kill := range []bool{false, true} {
			missing[combination(way, Unary, PrimaryOnly, true, kill)] = true
			missing[combination(way, Unary, Ordinary, true, kill)] = true
			for _, live := range []Live{WaitForEach, FollowEach, FollowLatest} {
				missing[liveRead(way, live, kill)] = true
			}
			for _, kind := range []Kind{Unary, Upload, Download, Bidi} {
				for _, class := range []Class{Ordered, ReadOnly} {
					missing[combination(way, kind, class, false, kill)] = true
					missing[combination(way, kind, class, true, kill)] = true
				}
			}
		}
	}
	for seed := range uint64(5000) {
		s := Generate(seed, 0)
		if !s.isValid() {
			t.Fatalf("seed %d gives an invalid script: %v", seed, s)
		}
		for _, c := range s.Calls {
			delete(missing, combination(s.Way, c.Kind, c.Class, s.Tables, s.Kill > 0))
			delete(missing, liveRead(s.Way, c.Live, s.Kill > 0))
			for _, name := range s.ServerInterceptors {
				position := map[bool]string{true: "first", false: "later"}[s.isOutermost(name)]
				delete(missing, linkAt(name, position, c.Class))
			}
			for _, name := range s.Replicated {
				delete(missing, linkAt(name, "replicated", c.Class))
			}
			for name, has := range tokenFeatures(s, c.Token) {
				if has && s.Way == Busy && c.Kind == Unary {
					delete(missing, name)
				}
			}
		}
		for _, name := range s.ServerInterceptors {
			delete(missing, "server "+name)
		}
		for _, a := range slices.Concat(s.Program.Before, s.Program.After) {
			delete(missing, "action "+string(a))
		}
		delete(missing, "client "+s.ClientInterceptor)
		for name, has := range map[string]bool{
			"queue": s.isQueue(), "overload": s.isOverload(), "slow link": s.transferTime() > 10*tick,
			"server MaxRecv": s.MaxRecv > 0, "server MaxSend": s.MaxSend > 0,
			"pipeline": slices.ContainsFunc(s.Calls[0].Handler, func(step Step) bool { return step.Answers }),
		} {
			if has {
				delete(missing, name)
			}
		}
	}
	for feature := range missing {
		t.Error("no script has", feature)
	}
}

func TestOnlyStarvedConnectionsMakeASlowLinkInvalid(t *testing.T) {
	for _, test := range []struct {
		name    string
		change  func(*Script)
		isValid bool
	}{
		{"ten connections on 1 Mbit/s", func(*Script) {}, false},
		{"three connections", func(s *Script) { s.Calls[0].Copies = 3 }, true},
		{"3 Mbit/s", func(s *Script) { s.Bandwidth.Peers = 3 }, true},
		{"one principal", func(s *Script) { s.Principals = false }, true},
		{"small requests", func(s *Script) { s.Calls[0].Request = 4 * KiB }, true},
		{"no entry replica", func(s *Script) { s.Way = StockPrimary }, true},
		{"a library client", func(s *Script) { s.Way = Quiet }, true},
	} {
		s := Script{
			Way: StockBackup, Principals: true, Bandwidth: Bandwidth{Peers: 1},
			Calls: []Call{{Kind: Unary, Class: Ordered, Copies: 10, Request: 32 * KiB}},
		}
		test.change(&s)

		if got := s.isValid(); got != test.isValid {
			t.Errorf("%s: got valid = %t, want %t", test.name, got, test.isValid)
		}
	}
}

// Limits are tested to the byte, so a message must have exactly the size that its script names.
func TestPadReachesEverySize(t *testing.T) {
	for size := minNumbered; size < 17*KiB; size++ {
		if got := proto.Size(pad(&message{Sequence: 4000}, size, false)); got != size {
			t.Errorf("a message of size %d has %d bytes", size, got)
		}
	}
	if got := proto.Size(pad(&message{Sequence: 1}, 0, false)); got != 0 {
		t.Errorf("an empty message has %d bytes", got)
	}
}
