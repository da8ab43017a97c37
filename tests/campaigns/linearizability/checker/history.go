package main

import (
	"encoding/json"
	"fmt"
	"os"
)

// History has the calls on one stream name, as history.py writes them. Times are in microseconds.
type History struct {
	Calls  []*Call
	Faults []Fault
}

type Fault struct {
	Name       string
	Start, End int64
}

// Call is one call of the Python client.
type Call struct {
	Program    int
	Operation  string
	Arguments  Arguments
	Start, End int64
	Outcome    string // ok, unknown, unavailable, or the code of a refusal
	Detail     string
	Result     Result
	Attempts   []Attempt
}

const (
	ok          = "ok"
	unknown     = "unknown"
	refused     = "refused"
	unavailable = "unavailable"
)

type Arguments struct {
	Keys        []string `json:"keys,omitempty"`
	RecordBytes int      `json:"record_bytes,omitempty"`
	IsKeyed     bool     `json:"is_keyed,omitempty"`
	IfOffset    *int     `json:"if_offset,omitempty"`
	StreamID    string   `json:"stream_id,omitempty"`
	Offset      *int     `json:"offset,omitempty"`
	Limit       int      `json:"limit,omitempty"`
	Key         string   `json:"key,omitempty"`
	SizeLimit   int      `json:"size_limit,omitempty"`
	On          string   `json:"on,omitempty"`
	Replace     bool     `json:"replace,omitempty"`
}

// Result has what a call reported about the state after it. Other fields are nil.
type Result struct {
	StreamID      *string   `json:"stream_id,omitempty"`
	LogStart      *int      `json:"log_start,omitempty"`
	HighWatermark *int      `json:"high_watermark,omitempty"`
	Keys          *[]string `json:"keys,omitempty"`
	FoundAt       *int      `json:"found_at,omitempty"`
	SizeLimit     *int      `json:"size_limit,omitempty"`
	Committed     *int      `json:"committed,omitempty"`
	IndexOn       *string   `json:"index_on,omitempty"`
}

// Attempt is one request of a write, as the program's proxy saw it.
type Attempt struct {
	Node, Fault string
	Start, End  int64
	Outcome     string // ok, unknown, refused, or unavailable if it reached no node
}

func (c *Call) String() string {
	arguments, _ := json.Marshal(c.Arguments)
	result, _ := json.Marshal(c.Result)
	return fmt.Sprintf("%s %s: %s %s", c.Operation, arguments, c.Outcome, result)
}

func (c *Call) withTimes() string {
	start, end := float64(c.Start)/1e6, float64(c.End)/1e6
	return fmt.Sprintf("program %d, %.3f to %.3f s, %s", c.Program, start, end, c)
}

func readHistory(path string) (History, error) {
	var history History
	file, err := os.Open(path)
	if err != nil {
		return history, err
	}
	defer file.Close()
	decoder := json.NewDecoder(file)
	decoder.DisallowUnknownFields() // a misspelled result would go unchecked
	err = decoder.Decode(&history)
	return history, err
}
