package formats

import (
	"slices"
	"strings"
	"testing"

	spb "google.golang.org/genproto/googleapis/rpc/status"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/proto"

	"github.com/understudy-rpc/understudy/internal/format"
	"github.com/understudy-rpc/understudy/internal/replay"
	"github.com/understudy-rpc/understudy/internal/tables"
	pb "github.com/understudy-rpc/understudy/proto/understudy/v1"
)

// An event reports whether something has happened in a step.
type event func(tracedStep) bool

// requiredEvents must all occur in the golden programs. A recorder ignores errors, so a program
// could otherwise stop covering a feature unnoticed.
var requiredEvents = map[string]event{
	"a grant of space": func(s tracedStep) bool { return s.state.Admitted > 0 && s.Reply != nil },
	"a refusal of space": func(s tracedStep) bool {
		return s.Call < s.Entry && failsWith(codes.ResourceExhausted)(s)
	},
	"an invalid operation": failsWith(codes.InvalidArgument),
	"a principal":          func(s tracedStep) bool { return s.Principal != "" },
	"a panic":              failsWith(codes.Internal),
	"a temporary failure":  func(s tracedStep) bool { return s.state.Reply.GetRetryable() },
	"a waiting call":       func(s tracedStep) bool { return s.state.Reply.GetWaitMs() > 0 },
	"a moved key":          func(s tracedStep) bool { return s.state.Reply.GetMoved() },
	"parallel effects":     func(s tracedStep) bool { return len(s.state.EffectKeys) > 1 },
	"a nested call":        func(s tracedStep) bool { return len(s.state.Header.GetCaller().GetIssued()) > 0 },
	"an expired session":   func(s tracedStep) bool { return len(s.state.Header.GetExpiredSessions()) == 1 },
	"a step of the time":   func(s tracedStep) bool { return s.state.Header.GetSteppedUs() > 0 },
	"a migration":          func(s tracedStep) bool { return s.Method == "migration set-flags" && len(s.Writes) > 0 },
	"an expired row":       func(s tracedStep) bool { return s.Method == tables.TTLTable && len(s.Writes) == 2 },

	"the flag Exceeded":    parksWithFlag(1),
	"the flag StopEffects": parksWithFlag(2),
	"the flag TrimRecords": parksWithFlag(4),

	"an escaped name":    writesKey(".~"),
	"a negative integer": writesKey("/-1"),
	"an indexed row":     writesTable("indexed"),
	"a group's timer":    writesTable(tables.GroupTimers),
	"a one-way call":     writesTable(tables.Outbox),
	"a group's outbox":   writesTable(tables.GroupOutbox),
	"a dead letter":      writes((*pb.OneWayCall).GetDead),

	"a failed timer":         writes(func(t *pb.Timer) bool { return t.GetAttempts() == 1 && !t.GetDead() }),
	"an unrepeatable timer":  writes(func(t *pb.Timer) bool { return t.GetAttempts() == 1 && t.GetDead() }),
	"a timer's last attempt": writes(func(t *pb.Timer) bool { return t.GetAttempts() == format.MaxTimerAttempts }),
	"an extended lease":      writes(func(t *pb.Timer) bool { return t.GetExtensions() > 1 }),
	"a postponed timer": writes(func(t *pb.Timer) bool {
		return t.GetDueUs()-t.GetSetUs() == format.TimerQuotaDelay.Microseconds()
	}),

	"a deleted topic":     writes(func(c *pb.TopicCounter) bool { return c.GetDeleted() > 0 }),
	"a jump of a topic":   writes(func(c *pb.TopicCounter) bool { return len(c.GetJumps()) > 0 }),
	"lost events":         writes(func(c *pb.TopicCounter) bool { return c.GetValue() > 1<<40 }),
	"a removed tombstone": func(s tracedStep) bool { return len(s.state.Header.GetDiscarded().GetDeletedUpTo()) > 0 },

	"a dropped reply":    hasRecord((*pb.IdempotentCall).GetDropped),
	"an imported record": hasRecord((*pb.IdempotentCall).GetImported),
	"the largest reply": hasRecord(func(r *pb.IdempotentCall) bool {
		return len(r.GetReply()) == format.MaxRecordedReply && r.GetOrderNum() > 1
	}),
	"too many records": func(s tracedStep) bool {
		return len(s.state.Header.GetIdempotentCalls()) == format.MaxRecords
	},
	"a repeated reply": func(s tracedStep) bool {
		return slices.ContainsFunc(s.state.Reply.GetTrailer(), func(e *pb.MetadataEntry) bool {
			return e.GetKey() == "idempotent-replayed"
		})
	},

	"a full window":  blocksIn("send window"),
	"a blocked Recv": blocksIn("a message"),
	"a blocked Wait": blocksIn("a condition"),
	"a cleanup":      runsExecution("cleanup-"),
	"a Resume entry": runsExecution("resume-"),

	"exactly a stream's allowance":   func(s tracedStep) bool { return s.state.Admitted == smallQuota/2 },
	"a byte over a call's allowance": func(s tracedStep) bool { return s.state.Admitted == smallQuota/128+1 },

	"a goroutine that writes and panics": func(s tracedStep) bool {
		return hasLabel(s, "goroutine fail.panic") && strings.HasSuffix(s.Method, "Serve")
	},
	"a run of invalid bytes in a message": func(s tracedStep) bool {
		return strings.Contains(string(s.state.Reply.GetStatus()), ownPrefix+"\uFFFD\uFFFD")
	},
	"another request for a dropped reply": func(s tracedStep) bool {
		isRefused := hasLabel(s, "other") && failsWith(codes.InvalidArgument)(s)
		return isRefused && hasRecord((*pb.IdempotentCall).GetDropped)(s)
	},
	"turns that end out of order": func(s tracedStep) bool {
		isEarlier := func(t *pb.ParkedTurn) bool { return t.GetOrderNum() < s.Call }
		hasResumed := s.Call < s.Entry && s.Reply != nil
		return hasResumed && slices.ContainsFunc(s.state.Header.GetParkedTurns(), isEarlier)
	},
	"a migration of several batches": func(s tracedStep) bool {
		return slices.ContainsFunc(s.state.Header.GetSchema().GetMigrations(), func(m *pb.Migration) bool {
			return m.GetRows() > 256
		})
	},

	"a partial installation": func(s tracedStep) bool {
		return hasSlot(pb.SlotState_SLOT_STATE_RECEIVING)(s) && hasRecord((*pb.IdempotentCall).GetImported)(s)
	},
	"a suspended slot": hasSlot(pb.SlotState_SLOT_STATE_SUSPENDED),

	"a stream over its share": func(s tracedStep) bool {
		return writesKey("a/evicted")(s) && hasEndedStream(s, codes.ResourceExhausted)
	},
	"an ordered read": func(s tracedStep) bool { return s.Method == interpreterPrefix+"Read" },
	"a parked turn of a shard": func(s tracedStep) bool {
		return slices.ContainsFunc(s.state.Header.GetParkedTurns(), func(t *pb.ParkedTurn) bool {
			return len(t.GetOwnedSlots()) > 0
		})
	},

	"a retired session with open calls": func(s tracedStep) bool {
		return len(s.state.Header.GetCaller().GetRetired()) > 0
	},

	"a short TTL": replacesTTL(func(_, after *pb.Timer) bool { return after.GetKeys() == nil }),
	"a TTL that becomes short": replacesTTL(func(before, after *pb.Timer) bool {
		return before.GetKeys() != nil && after.GetKeys() == nil
	}),
	"a row that is too deep": func(s tracedStep) bool { return hasLabel(s, "too deep") && s.Err != nil },
	"groups that are too deep": func(s tracedStep) bool {
		return hasLabel(s, "deep groups") && failsWith(codes.InvalidArgument)(s)
	},
	"a discarded pending task": func(s tracedStep) bool {
		return writesKey("a/new/pending")(s) && writesTable(tables.TTLTable)(s)
	},

	"a held task":                writes(tables.IsHeldBack),
	"a held task after a retry":  holdsBack("a/after retried"),
	"a held task after Env.Read": holdsBack("a/after Env"),
	"a held task of a message":   holdsBack("a/new tasks hold"),
	"a held task of a stream":    holdsBack("a/unfinished"),
	"a marked timer of a stream": marksTimer("a/unfinished now"),
	"a marked retry of a timer":  marksTimer("t"),
	"a service's ID":             func(s tracedStep) bool { return s.state.Header.GetServiceId() != 0 },

	// A trace omits these texts, but the size of a record decides when others expire.
	"protocol 2's error for a row's key":   storesError("old row.delete", "invalid key: key is empty"),
	"protocol 2's error for a topic's key": storesError("old topic.append", "invalid key: a segment is empty"),
	"protocol 3's error for a row's key": storesError("new row.delete",
		`invalid key for table "plain": key is empty`),
	"protocol 3's error for a topic's key": storesError("new topic.append",
		`invalid key for table "short": a segment is empty`),
	"protocol 2's error for a deep row": storesError("old row.get",
		`table "indexed": the stored value of key "a/old/1" is not a valid programs.Row; `+
			"roll back the release that changed the table's type"),
	"protocol 3's error for a deep row": storesError("new row.get",
		`table "indexed": the stored value of key "a/old/1" nests more than 10000 messages, and cannot be read; `+
			"delete the row or replace it"),

	"a task's record":       hasRecord((*pb.IdempotentCall).GetOfTask),
	"a task's moved record": hasRecord(func(r *pb.IdempotentCall) bool { return r.GetOfTask() && r.GetImported() }),
	"a task's record of every slot": hasRecord(func(r *pb.IdempotentCall) bool {
		return r.GetMethod() != 0 && r.GetSlot() > format.Slots
	}),
	"a task's stored bug": func(s tracedStep) bool {
		return hasLabel(s, "old fail.code Unknown") && len(s.state.Reply.GetTrailer()) > 0
	},
	"a task's bug without a record": func(s tracedStep) bool {
		return hasLabel(s, "new fail.code Unknown") && s.Err != nil && len(s.state.Reply.GetTrailer()) == 0
	},
	// Of the edit's 110,000 records, the entry has trimmed a few, and expired one step by number.
	"a step of expiry": func(s tracedStep) bool {
		removed := 110_000 - len(s.state.Header.GetIdempotentCalls())
		return removed > format.RecordExpiryStep && removed < format.RecordExpiryStep+20
	},

	"the outcome of a call":                 hasOutcome("call"),
	"the outcome of a stock client's call":  hasOutcome("stock"),
	"the outcome of a timer":                writesKey("a/by an ordinary timer"),
	"the outcome of done":                   writesKey("a/by an ordinary done"),
	"the outcome of a call from an outbox":  writesKey("a/by an ordinary receiver"),
	"a task that an outcome has held back":  holdsBack("a/held by a run"),
	"an outcome that the quota has refused": refusesLabel("refused run"),

	"a list of pages":      labelFailsWith("pages", codes.OK),
	"a foreign token":      labelFailsWith("foreign token", codes.InvalidArgument),
	"a view that panics":   labelFailsWith("panicking view", codes.Internal),
	"too large values":     labelFailsWith("large values", codes.InvalidArgument),
	"a sum that overflows": labelFailsWith("overflow", codes.OutOfRange),
	"a refusal for views":  refusesLabel("refused for views"),

	"an update that grows a view in a full group": refusesLabel("grows a view"),
	"an update that shrinks a view in a full group": func(s tracedStep) bool {
		return hasLabel(s, "shrinks a view") && writesKey("a/updated")(s)
	},

	"a retried timer":        revives((*pb.Timer).GetDead),
	"a retried one-way call": revives((*pb.OneWayCall).GetDead),
}

// hasLabel reports whether the step's request is a result of labeled.
func hasLabel(s tracedStep, label string) bool {
	request, ok := s.Request.(*script)
	return ok && string(request.GetId()) == label
}

// hasOutcome matches a labeled call whose handler has observed a deadline, as only an ordinary one
// can.
func hasOutcome(label string) event {
	return func(s tracedStep) bool {
		reply, ok := s.Reply.(*row)
		return ok && hasLabel(s, label) && strings.Contains(string(reply.GetData()), interpreterPrefix+"Run true")
	}
}

func refusesLabel(label string) event { return labelFailsWith(label, codes.ResourceExhausted) }

func labelFailsWith(label string, code codes.Code) event {
	return func(s tracedStep) bool { return hasLabel(s, label) && failsWith(code)(s) }
}

// storesError matches a labeled call whose reply is an error of the library with the given text.
func storesError(label, text string) event {
	return func(s tracedStep) bool {
		return hasLabel(s, label) && strings.HasSuffix(string(s.state.Reply.GetStatus()), "understudy: "+text)
	}
}

// holdsBack matches the start of a task that waits for an operator.
func holdsBack(key string) event {
	return hasWrite(func(w replay.Write) bool {
		timer, ok := w.After.(*pb.Timer)
		return ok && w.Key == key && tables.IsHeldBack(timer)
	})
}

// marksTimer matches a write that marks a timer as pending at a loss.
func marksTimer(key string) event {
	return hasWrite(func(w replay.Write) bool {
		timer, ok := w.After.(*pb.Timer)
		return ok && w.Key == key && timer.GetMaybeFired()
	})
}

func hasEndedStream(s tracedStep, code codes.Code) bool {
	return slices.ContainsFunc(s.state.Header.GetStreams(), func(stream *pb.StreamState) bool {
		end := new(spb.Status)
		return proto.Unmarshal(stream.GetEnd().GetStatus(), end) == nil && end.GetCode() == int32(code)
	})
}

func hasSlot(state pb.SlotState) event {
	return func(s tracedStep) bool {
		return slices.ContainsFunc(s.state.Header.GetShard().GetSlots(), func(record *pb.Slot) bool {
			return record.GetState() == state
		})
	}
}

// revives matches a write that replaces a dead letter with a live row.
func revives[M proto.Message](isDead func(M) bool) event {
	return hasWrite(func(w replay.Write) bool {
		before, existed := w.Before.(M)
		after, exists := w.After.(M)
		return existed && exists && isDead(before) && !isDead(after)
	})
}

// replacesTTL matches a write of a TTL. before is nil if the row had none.
func replacesTTL(match func(before, after *pb.Timer) bool) event {
	return hasWrite(func(w replay.Write) bool {
		before, _ := w.Before.(*pb.Timer)
		after, exists := w.After.(*pb.Timer)
		return w.Table == tables.TTLTable && exists && match(before, after)
	})
}

func failsWith(code codes.Code) event {
	return func(s tracedStep) bool { return status.Code(s.Err) == code }
}

func parksWithFlag(bit uint32) event {
	return func(s tracedStep) bool {
		return slices.ContainsFunc(s.state.Header.GetParkedTurns(), func(t *pb.ParkedTurn) bool {
			return t.GetQuota()&bit != 0
		})
	}
}

func hasWrite(match func(replay.Write) bool) event {
	return func(s tracedStep) bool { return slices.ContainsFunc(s.Writes, match) }
}

func writesKey(part string) event {
	return hasWrite(func(w replay.Write) bool { return strings.Contains(w.Key, part) })
}

func writesTable(name string) event {
	return hasWrite(func(w replay.Write) bool { return w.Table == name })
}

func writes[M proto.Message](match func(M) bool) event {
	return hasWrite(func(w replay.Write) bool {
		m, ok := w.After.(M)
		return ok && match(m)
	})
}

func hasRecord(match func(*pb.IdempotentCall) bool) event {
	return func(s tracedStep) bool { return slices.ContainsFunc(s.state.Header.GetIdempotentCalls(), match) }
}

func anyHasPrefix(all []string, prefix string) bool {
	return slices.ContainsFunc(all, func(s string) bool { return strings.HasPrefix(s, prefix) })
}

func blocksIn(reason string) event {
	return func(s tracedStep) bool {
		return slices.ContainsFunc(s.state.Header.GetStreams(), func(stream *pb.StreamState) bool {
			return anyHasPrefix(stream.GetWaits(), reason)
		})
	}
}

func runsExecution(prefix string) event {
	return func(s tracedStep) bool { return anyHasPrefix(s.state.Executions, prefix) }
}

// An eventSet holds the names of the events that have occurred.
type eventSet map[string]bool

func (seen eventSet) add(s tracedStep) {
	for _, events := range []map[string]event{requiredEvents, protocol5Events} {
		for name, occurs := range events {
			seen[name] = seen[name] || occurs(s)
		}
	}
}

func (seen eventSet) checkComplete(t *testing.T) {
	seen.checkHas(t, requiredEvents)
	seen.checkHas(t, protocol5Events)
}

func (seen eventSet) checkHas(t *testing.T, events map[string]event) {
	for name := range events {
		if !seen[name] {
			t.Errorf("no program has %s", name)
		}
	}
}
