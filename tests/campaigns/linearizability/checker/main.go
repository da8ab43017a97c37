// Command checker checks one history with Porcupine, and prints its verdict as JSON.
//
// It exits with 0 if the history is linearizable. Otherwise it writes a visualization beside the
// history, and exits with 1. It exits with 2 on an error.
package main

import (
	"encoding/json"
	"errors"
	"flag"
	"fmt"
	"os"
	"strings"
	"time"

	"github.com/anishathalye/porcupine"
)

// causesTimeout limits the search for the causes of a rejection.
const causesTimeout = 20 * time.Second

type Verdict struct {
	Result     string      `json:"result"`
	Violations []Violation `json:"violations,omitempty"`
}

func main() {
	timeout := flag.Duration("timeout", 2*time.Minute, "longest time for the check")
	flag.Parse()
	if flag.NArg() != 1 {
		exitOn(errors.New("usage: checker [-timeout DURATION] HISTORY.json"))
	}
	history, err := readHistory(flag.Arg(0))
	exitOn(err)
	verdict, info := check(history.Calls, *timeout)
	output := json.NewEncoder(os.Stdout)
	output.SetIndent("", "  ")
	exitOn(output.Encode(verdict))
	if verdict.Result != "accepted" {
		exitOn(visualize(info, history.Faults, strings.TrimSuffix(flag.Arg(0), ".json")+".html"))
		os.Exit(1)
	}
}

func check(calls []*Call, timeout time.Duration) (Verdict, porcupine.LinearizationInfo) {
	operations := operationsOf(calls)
	result, info := porcupine.CheckOperationsVerbose(model, operations, timeout)
	switch result {
	case porcupine.Ok:
		return Verdict{Result: "accepted"}, info
	case porcupine.Illegal:
		stuck := firstUnexplained(operations, info)
		return Verdict{"rejected", findViolations(calls, stuck, time.Now().Add(causesTimeout))}, info
	default:
		return Verdict{Result: "timed out"}, info
	}
}

func visualize(info porcupine.LinearizationInfo, faults []Fault, path string) error {
	for _, fault := range faults {
		info.AddAnnotations([]porcupine.Annotation{
			{Tag: "faults", Start: fault.Start, End: fault.End, Description: fault.Name},
		})
	}
	return porcupine.VisualizePath(model, info, path)
}

func exitOn(err error) {
	if err != nil {
		fmt.Fprintln(os.Stderr, err)
		os.Exit(2)
	}
}
