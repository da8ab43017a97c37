package main

import (
	"testing"
	"time"
)

func pointer[T any](value T) *T { return &value }

func call(operation string, arguments Arguments, result Result) Call {
	return Call{Operation: operation, Arguments: arguments, Outcome: ok, Result: result}
}

var (
	create = call("create_stream", Arguments{SizeLimit: 100}, Result{})
	remove = call("delete_stream", Arguments{}, Result{})
	trim   = call("trim", Arguments{Offset: pointer(1)}, Result{})
)

func produce(keys ...string) Call { return call("produce", Arguments{Keys: keys}, Result{}) }
func read(keys ...string) Call    { return call("read_page", Arguments{}, Result{Keys: &keys}) }
func alter(limit int) Call        { return call("alter_stream", Arguments{SizeLimit: limit}, Result{}) }
func hasLimit(limit int) Call     { return call("stream", Arguments{}, Result{SizeLimit: &limit}) }
func hasID(id string) Call        { return call("stream", Arguments{}, Result{StreamID: &id}) }

func get(key string, offset int) Call {
	return call("get", Arguments{Key: key}, Result{FoundAt: &offset})
}

func missing(key string) Call { return call("get", Arguments{Key: key}, Result{}).ends("unknown_key") }

func readOne(offset int, keys ...string) Call {
	return call("read", Arguments{Offset: &offset, Limit: 1}, Result{Keys: &keys})
}

func (c Call) ends(outcome string) Call {
	c.Outcome = outcome
	if outcome == unknown {
		c.Attempts = append(c.Attempts, Attempt{Outcome: unknown})
	}
	return c
}

// resent gives the call a first attempt with this outcome.
func (c Call) resent(outcome string) Call {
	c.Attempts = []Attempt{{Outcome: outcome}, {Outcome: ok}}
	return c
}

// slow makes it another program's call, which overlaps all later ones.
func (c Call) slow() Call {
	c.Program = 1
	return c
}

// verdictOf checks calls that follow each other, after the creation of the stream.
func verdictOf(calls []Call) Verdict {
	var history []*Call
	for i, c := range append([]Call{create}, calls...) {
		c.Start = int64(10 * i)
		c.End = c.Start + 5 + int64(1000*c.Program)
		for j := range c.Attempts {
			c.Attempts[j].Start, c.Attempts[j].End = c.Start, c.End
		}
		history = append(history, &c)
	}
	verdict, _ := check(history, time.Minute)
	return verdict
}

func TestSmallReads(t *testing.T) {
	fresh := verdictOf([]Call{produce("a", "b"), readOne(0, "a"), trim, get("b", 1), missing("a")})
	if fresh.Result != verdictOf(nil).Result {
		t.Errorf("fresh reads: %s", fresh.Result)
	}
	for _, stale := range []Call{missing("a"), get("a", 1), readOne(0)} {
		if verdictOf([]Call{produce("a"), stale}).Result == fresh.Result {
			t.Errorf("accepted after an append: %s", &stale)
		}
	}
}

func TestAccepted(t *testing.T) {
	for name, calls := range map[string][]Call{
		"trim":                             {produce("a", "b"), trim, read("b")},
		"unknown append lands late":        {produce("a").ends(unknown), read(), read("a")},
		"unknown append never lands":       {produce("a").ends(unknown), read()},
		"resent deletion finds nothing":    {remove, remove.resent(unknown)},
		"resent change runs twice":         {alter(1).resent(ok).slow(), hasLimit(1), alter(2), hasLimit(1)},
		"late append reaches a new stream": {produce("a").resent(unknown), remove, create, read("a")},
		"late append meets a raised limit": {
			call("produce", Arguments{Keys: []string{"a"}, RecordBytes: 200}, Result{}).
				resent(unknown).ends("record_too_large"),
			alter(200), read("a"),
		},
		"new stream refuses a stored append": {
			hasID("1"),
			call("produce", Arguments{Keys: []string{"a"}, StreamID: "1"}, Result{}).
				resent(ok).ends("condition_failed").slow(),
			read("a"), remove, create,
		},
		"resent trim loses its stream": {
			produce("a"), trim.resent(ok).ends("unknown_stream").slow(), read(), remove,
		},
	} {
		if verdict := verdictOf(calls); verdict.Result != "accepted" {
			t.Errorf("%s: got %+v", name, verdict)
		}
	}
}

func TestRejected(t *testing.T) {
	for name, calls := range map[string][]Call{
		"lost record":                     {produce("a"), read()},
		"unavailable append lands":        {produce("a").ends(unavailable), read("a")},
		"unknown append lands twice":      {produce("a").resent(ok).ends(unknown), read("a", "a")},
		"resent append lands twice":       {produce("a").resent(ok).slow(), read("a", "a")},
		"wrong refusal":                   {produce("a"), trim.ends("beyond_high_watermark")},
		"missing refusal":                 {trim},
		"reused id":                       {hasID("1"), remove, create, hasID("1")},
		"deletion finds nothing":          {remove, remove},
		"answered deletion finds nothing": {remove, remove.resent(refused)},
		"change runs twice":               {alter(1).slow(), hasLimit(1), alter(2), hasLimit(1)},
		"refused attempt takes effect":    {alter(1).resent(refused).slow(), hasLimit(1), alter(2), hasLimit(1)},
		"late change":                     {alter(1).resent(unknown), alter(2), hasLimit(1)},
		"refused append lands in the same stream": {
			call("produce", Arguments{Keys: []string{"b"}, IfOffset: pointer(1)}, Result{}).
				resent(unknown).ends("condition_failed"),
			produce("a"), read("a", "b"),
		},
		"late append ignores its stream id": {
			hasID("1"), call("produce", Arguments{Keys: []string{"a"}, StreamID: "1"}, Result{}).resent(unknown),
			remove, create, read("a"),
		},
		"deletion hits two streams": {
			hasID("1"), remove.resent(ok).slow(), create, hasID("2"), create, hasID("3"),
		},
		"trim hits two streams": {
			produce("a"), trim.resent(ok).slow(), read(), remove, create, produce("b"), read(),
		},
	} {
		if verdict := verdictOf(calls); verdict.Result != "rejected" {
			t.Errorf("%s: got %+v", name, verdict)
		}
	}
}

func TestCauseOfLateDeletion(t *testing.T) {
	verdict := verdictOf([]Call{remove.resent(unknown), create, produce("a").ends("unknown_stream")})
	expected := "delete_stream took effect after it had returned"
	if len(verdict.Violations) != 1 || verdict.Violations[0].Cause != expected {
		t.Errorf("expected %q, got %+v", expected, verdict)
	}
}
