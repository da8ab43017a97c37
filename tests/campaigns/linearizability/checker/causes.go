package main

import (
	"slices"
	"time"

	"github.com/anishathalye/porcupine"
)

// lookBack is the age of the oldest effect that is tried as a cause, in microseconds.
const lookBack = 10_000_000

// Violation is a call that no order explains, with its likely cause. Causes never change the verdict.
type Violation struct {
	Call    string `json:"call"`
	Cause   string `json:"cause"`
	Culprit string `json:"culprit"`
}

// hypothesis is a forbidden effect of one attempt.
type hypothesis struct {
	cause   string
	culprit *Call
	effect  porcupine.Operation
}

// findViolations adds forbidden effects to a rejected history, each time the one that explains the
// longest prefix, until the history is accepted, none helps, or the deadline passes.
func findViolations(calls []*Call, stuck *Call, deadline time.Time) []Violation {
	var violations []Violation
	operations := operationsOf(calls)
	for stuck != nil {
		var best *hypothesis
		next := stuck
		for _, candidate := range hypotheses(calls, stuck.End) {
			timeLeft := time.Until(deadline)
			if timeLeft <= 0 || next == nil {
				break
			}
			if candidate.effect.Return < stuck.Start-lookBack {
				continue
			}
			extended := append(slices.Clone(operations), candidate.effect)
			_, info := porcupine.CheckOperationsVerbose(model, extended, timeLeft)
			if call := firstUnexplained(extended, info); call == nil || call.End > next.End {
				best = &candidate
				next = call
			}
		}
		if time.Now().After(deadline) {
			return append(violations, Violation{Call: stuck.withTimes(), Cause: "not found in time"})
		}
		if best == nil {
			return append(violations, Violation{Call: stuck.withTimes(), Cause: "unexplained"})
		}
		cause := best.culprit.Operation + " " + best.cause
		violations = append(violations, Violation{stuck.withTimes(), cause, best.culprit.withTimes()})
		operations = append(operations, best.effect)
		stuck = next
	}
	return violations
}

// hypotheses returns the effects that abandoned attempts may have had before a time. Those
// without an end come last, because they assume the most.
func hypotheses(calls []*Call, before int64) []hypothesis {
	var bounded, open []hypothesis
	for _, call := range slices.Backward(calls) {
		duplicate := &Call{Operation: call.Operation, Arguments: call.Arguments}
		for _, attempt := range call.abandonedAttempts() {
			if attempt.Start > before {
				continue
			}
			during, after := "took effect twice", "took effect after it had returned"
			if call.Outcome == unknown {
				after = "took effect twice, with an unknown outcome"
				during = after
			} else if call.Outcome != ok {
				during = "took effect, and was then refused"
			}
			if attempt.Start < call.End {
				bounded = append(bounded, hypothesis{during, call, possibleEffect(duplicate, attempt.Start, call.End)})
			}
			if attempt.Outcome == unknown {
				open = append(open, hypothesis{after, call, possibleEffect(duplicate, attempt.Start, never)})
			} else if attempt.End > call.End {
				bounded = append(bounded, hypothesis{after, call, possibleEffect(duplicate, attempt.Start, attempt.End)})
			}
		}
	}
	return append(bounded, open...)
}

// firstUnexplained returns the call whose return no partial linearization gets past, or nil.
func firstUnexplained(operations []porcupine.Operation, info porcupine.LinearizationInfo) *Call {
	furthest := firstMissing(operations, nil)
	for _, linearization := range info.PartialLinearizations()[0] {
		call := firstMissing(operations, linearization)
		if call == nil {
			return nil
		}
		if call.End > furthest.End {
			furthest = call
		}
	}
	return furthest
}

func firstMissing(operations []porcupine.Operation, linearization []int) *Call {
	isLinearized := make([]bool, len(operations))
	for _, i := range linearization {
		isLinearized[i] = true
	}
	var first *Call
	for i, operation := range operations {
		call, isCall := operation.Input.(*Call)
		if isCall && !isLinearized[i] && (first == nil || call.End < first.End) {
			first = call
		}
	}
	return first
}
