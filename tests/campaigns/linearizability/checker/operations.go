package main

import (
	"fmt"
	"hash/maphash"

	"github.com/anishathalye/porcupine"
)

// never is the return time of an operation that stays open.
const never = 1 << 50

// The inputs of Porcupine's operations are a *Call with a definite outcome, and these.
type (
	// repetition is an earlier execution of a resent call.
	repetition struct{ *Call }
	// openEffect may happen at any time after its start, or never.
	openEffect struct{ *Call }
	// optionalEffect may happen between its start and its end, or never.
	optionalEffect struct{ *Call }
	// end follows all calls, and is also the state from then on. Open effects that change nothing
	// are accepted only there, so that the search does not try them at every position.
	end struct{}
)

var hashSeed = maphash.MakeSeed()

var model = (&porcupine.NondeterministicModel{
	Init:              func() []any { return []any{Progress{State: initialState}} },
	Step:              nextStates,
	Hash:              func(state any) uint64 { return maphash.Comparable(hashSeed, state) },
	DescribeOperation: describeOperation,
	DescribeState:     describeState,
}).ToModel()

func nextStates(current, input, _ any) []any {
	if current == (end{}) || input == (end{}) {
		return []any{end{}}
	}
	progress := current.(Progress)
	switch input := input.(type) {
	case *Call:
		if next, isPossible := progress.executeLast(input); isPossible {
			return []any{next}
		}
	case repetition:
		if next, isPossible := progress.executeEarlier(input.Call); isPossible {
			return []any{next}
		}
	case openEffect:
		if next := progress.executeUnobserved(input.Call); next != progress {
			return []any{next}
		}
	case optionalEffect:
		return []any{progress, progress.executeUnobserved(input.Call)}
	}
	return nil
}

// operationsOf leaves out the calls that were unavailable: they must have had no effect.
func operationsOf(calls []*Call) []porcupine.Operation {
	var operations []porcupine.Operation
	for _, call := range calls {
		switch call.Outcome {
		case unavailable:
		case unknown:
			operations = append(operations, effectsOfUnknown(call)...)
		default:
			operations = append(operations, porcupine.Operation{
				ClientId: call.Program, Input: call, Call: call.Start, Return: call.End,
			})
			operations = append(operations, effectsOfResent(call)...)
		}
	}
	operations = append(operations, porcupine.Operation{Input: end{}, Call: never - 1, Return: never})
	assignRows(operations)
	return operations
}

// effectsOfResent returns what a call with a definite outcome may do besides its last execution.
func effectsOfResent(call *Call) []porcupine.Operation {
	var effects []porcupine.Operation
	for _, attempt := range call.abandonedAttempts() {
		if call.mayLandLate() {
			effects = append(effects, possibleEffect(call, attempt.Start, attempt.openUntil()))
		} else if call.mayRepeat() && attempt.Start < call.End {
			effects = append(effects, porcupine.Operation{
				Input: repetition{call}, Call: attempt.Start, Return: call.End,
			})
		}
	}
	return effects
}

// effectsOfUnknown keeps a call open after its return, until nodes have given a definite response to
// each attempt. If all such calls stayed open forever, a dozen would make the search too long.
func effectsOfUnknown(call *Call) []porcupine.Operation {
	var effects []porcupine.Operation
	var until int64
	for _, attempt := range call.abandonedAttempts() {
		effects = append(effects, possibleEffect(call, attempt.Start, attempt.openUntil()))
		until = max(until, attempt.openUntil())
	}
	// A trim repeats only on the same stream, where it changes nothing more.
	hasSeveralEffects := call.mayLandLate() || (call.mayRepeat() && call.Operation != "trim")
	if len(effects) > 1 && !hasSeveralEffects {
		return []porcupine.Operation{possibleEffect(call, call.Start, until)}
	}
	return effects
}

func (a Attempt) openUntil() int64 {
	if a.Outcome == unknown {
		return never
	}
	return a.End
}

func possibleEffect(call *Call, from, until int64) porcupine.Operation {
	if until == never {
		return porcupine.Operation{Input: openEffect{call}, Call: from, Return: never}
	}
	return porcupine.Operation{Input: optionalEffect{call}, Call: from, Return: until}
}

// assignRows gives each possible effect a row of the visualization, below those of the programs.
func assignRows(operations []porcupine.Operation) {
	row := 0
	for _, operation := range operations {
		row = max(row, operation.ClientId)
	}
	for i, operation := range operations {
		if _, isCall := operation.Input.(*Call); !isCall {
			row++
			operations[i].ClientId = row
		}
	}
}

func describeOperation(input, _ any) string {
	switch input := input.(type) {
	case *Call:
		return input.String()
	case end:
		return "end"
	default:
		return fmt.Sprint("perhaps ", input)
	}
}

func describeState(state any) string {
	if progress, isRunning := state.(Progress); isRunning {
		return fmt.Sprintf("%+v", progress.State)
	}
	return "end"
}
