package main

import "strings"

// This file has all that a call may do only because the client had to resend it.

const (
	programsMax = 8
	// patience is a time for which the client certainly waits for a response, in microseconds.
	patience = 200_000
)

// nothingToDelete has the refusal that the client reports as a success after an unanswered attempt.
var nothingToDelete = map[string]string{
	"delete_stream": "unknown_stream",
	"delete_group":  "unknown_group",
	"drop_index":    "unknown_index",
}

// wasResent reports whether an attempt before the last one may have gone unanswered.
func (c *Call) wasResent() bool {
	for i, attempt := range c.Attempts {
		isAnswered := attempt.Outcome == refused && attempt.Fault == "" && attempt.End < c.Start+patience
		if !isAnswered && i < len(c.Attempts)-1 {
			return true
		}
	}
	return false
}

// abandonedAttempts returns the attempts that may have been applied, but did not give the result.
func (c *Call) abandonedAttempts() []Attempt {
	var abandoned []Attempt
	for i, attempt := range c.Attempts {
		gaveResult := c.Outcome == ok && i == len(c.Attempts)-1
		if !gaveResult && (attempt.Outcome == ok || attempt.Outcome == unknown) {
			abandoned = append(abandoned, attempt)
		}
	}
	return abandoned
}

// mayRepeat reports whether each abandoned attempt may take effect while the call runs.
func (c *Call) mayRepeat() bool {
	return c.Operation != "produce" && c.Operation != "delete_stream"
}

// mayLandLate reports whether an abandoned attempt of an append may be stored at any time: in another
// stream of the same name, which lacks its sequence or key, or once the size limit was raised.
// With a stream id, that other stream can only be the deleted one whose successor refused the retry.
func (c *Call) mayLandLate() bool {
	isUnprotected := c.Arguments.StreamID == "" || c.Outcome == "record_too_large" ||
		c.Outcome == "condition_failed"
	return c.Operation == "produce" && isUnprotected && len(c.abandonedAttempts()) > 0
}

// Progress is the model's state with the progress of each program's call. It enforces that the
// result is that of the last execution, that all executions of a trim affect one stream, and that
// each stream executes an append at most once.
type Progress struct {
	State
	appends       string             // the first keys of the resent appends that this stream has executed
	executedUntil [programsMax]int64 // the end of the last call whose result is explained
	hasTrimmed    [programsMax]bool  // by an earlier execution of the current call
	hasLostStream [programsMax]bool  // the trimmed stream has been deleted since
}

func (p Progress) with(state State) Progress {
	p.State = state
	if !state.Exists {
		p.hasLostStream = p.hasTrimmed
		p.appends = ""
	}
	return p
}

// admit records an execution, unless it would be an append's second one on this stream.
func (p *Progress) admit(c *Call) bool {
	if !c.mayLandLate() {
		return true
	}
	entry := "<" + c.Arguments.Keys[0] + ">"
	if strings.Contains(p.appends, entry) {
		return false
	}
	p.appends += entry
	return true
}

// executeUnobserved is an execution whose response the program did not get.
func (p Progress) executeUnobserved(c *Call) Progress {
	next := p.apply(c)
	if next == p.State || !p.admit(c) {
		return p
	}
	return p.with(next)
}

// executeLast is the execution that gives a call its result.
func (p Progress) executeLast(c *Call) (Progress, bool) {
	if p.hasLostStream[c.Program] && c.Outcome != "unknown_stream" {
		return p, false
	}
	appendsBefore := p.appends
	if !p.admit(c) {
		return p, false
	}
	if c.Outcome == "record_too_large" {
		p.appends = appendsBefore
	}
	p.executedUntil[c.Program] = c.End
	p.hasTrimmed[c.Program] = false
	p.hasLostStream[c.Program] = false
	next, isRight := p.step(c)
	return p.with(next), isRight
}

// executeEarlier changes the state before the call's last execution, or does nothing after it.
func (p Progress) executeEarlier(c *Call) (Progress, bool) {
	if p.executedUntil[c.Program] >= c.End {
		return p, true
	}
	next := p.apply(c)
	p.hasTrimmed[c.Program] = c.Operation == "trim"
	return p.with(next), next != p.State && !p.hasLostStream[c.Program]
}
