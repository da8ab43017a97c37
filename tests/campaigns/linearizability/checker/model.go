package main

import (
	"slices"
	"strings"
)

const noOffset = -1

// State is the sequential model of one stream name, with one group and one index name.
type State struct {
	Exists         bool
	ID             string // empty until a result has shown it
	LogStart       int
	HighWatermark  int
	Keys           string // of the retained records, separated by spaces
	SizeLimit      int    // max.message.bytes
	FirstSizeLimit int
	Committed      int
	IndexOn        string // empty without an index
	UsedIDs        string // each followed by a space
}

var initialState = State{Committed: noOffset}

// refusals returns the codes with which the call may be refused. Without any, it must succeed.
func (s State) refusals(c *Call) []string {
	var codes []string
	refuseIf := func(condition bool, code string) {
		if condition {
			codes = append(codes, code)
		}
	}
	a := c.Arguments
	isReplaced := a.StreamID != "" && a.StreamID != s.ID
	if !s.Exists && c.Operation != "create_stream" && c.Operation != "delete_group" {
		return []string{"unknown_stream"}
	}
	switch c.Operation {
	case "create_stream":
		agrees := a.SizeLimit == s.SizeLimit || a.SizeLimit == s.FirstSizeLimit
		refuseIf(s.Exists && !agrees, "stream_exists")
	case "produce":
		refuseIf(a.RecordBytes > s.SizeLimit, "record_too_large")
		refuseIf(isReplaced, "condition_failed")
		refuseIf(a.IfOffset != nil && *a.IfOffset != s.HighWatermark, "condition_failed")
	case "trim", "commit_offset":
		refuseIf(isReplaced, "unknown_stream")
		refuseIf(!isReplaced && *a.Offset > s.HighWatermark, "beyond_high_watermark")
	case "get":
		refuseIf(s.offsetOf(a.Key) == noOffset, "unknown_key")
	case "read_page", "read":
		refuseIf(a.Offset != nil && *a.Offset < s.LogStart, "offset_trimmed")
		refuseIf(a.Offset != nil && *a.Offset > s.HighWatermark, "beyond_high_watermark")
	case "delete_group":
		refuseIf(s.Committed == noOffset, "unknown_group")
	case "create_index":
		refuseIf(s.IndexOn != "" && s.IndexOn != a.On && !a.Replace, "invalid_request")
	case "drop_index":
		refuseIf(s.IndexOn == "", "unknown_index")
	}
	return codes
}

// apply returns the state after the call, which is unchanged if the call is refused.
func (s State) apply(c *Call) State {
	if len(s.refusals(c)) > 0 {
		return s
	}
	a := c.Arguments
	switch c.Operation {
	case "create_stream":
		if !s.Exists {
			s.Exists = true
			s.SizeLimit = a.SizeLimit
			s.FirstSizeLimit = a.SizeLimit
		}
	case "delete_stream":
		return State{Committed: noOffset, UsedIDs: s.UsedIDs}
	case "alter_stream":
		s.SizeLimit = a.SizeLimit
	case "produce":
		s.Keys = strings.Join(append(s.keysFrom(s.LogStart), a.Keys...), " ")
		s.HighWatermark += len(a.Keys)
	case "trim":
		if *a.Offset > s.LogStart {
			s.Keys = strings.Join(s.keysFrom(*a.Offset), " ")
			s.LogStart = *a.Offset
		}
	case "commit_offset":
		s.Committed = *a.Offset
	case "delete_group":
		s.Committed = noOffset
	case "create_index":
		s.IndexOn = a.On
	case "drop_index":
		s.IndexOn = ""
	case "read_page", "read", "get", "stream", "committed_offset", "indexes":
	default:
		panic("unknown operation " + c.Operation)
	}
	return s
}

// step returns the state after a call with a definite outcome, and whether that outcome is right.
func (s State) step(c *Call) (State, bool) {
	refusals := s.refusals(c)
	if c.Outcome != ok {
		return s, slices.Contains(refusals, c.Outcome) && s.agreesWith(c)
	}
	if len(refusals) > 0 {
		return s, c.wasResent() && slices.Contains(refusals, nothingToDelete[c.Operation])
	}
	s = s.apply(c)
	if id := c.Result.StreamID; id != nil && s.ID == "" {
		if slices.Contains(strings.Fields(s.UsedIDs), *id) {
			return s, false
		}
		s.ID = *id
		s.UsedIDs += *id + " "
	}
	return s, s.agreesWith(c)
}

func (s State) agreesWith(c *Call) bool {
	r := c.Result
	if r.Keys != nil {
		offset := s.LogStart
		if c.Arguments.Offset != nil {
			offset = *c.Arguments.Offset
		}
		keys := s.keysFrom(offset)
		if limit := c.Arguments.Limit; limit > 0 {
			keys = keys[:min(limit, len(keys))]
		}
		if !slices.Equal(*r.Keys, keys) {
			return false
		}
	}
	return agrees(r.StreamID, s.ID) &&
		agrees(r.LogStart, s.LogStart) &&
		agrees(r.HighWatermark, s.HighWatermark) &&
		agrees(r.FoundAt, s.offsetOf(c.Arguments.Key)) &&
		agrees(r.SizeLimit, s.SizeLimit) &&
		agrees(r.Committed, s.Committed) &&
		agrees(r.IndexOn, s.IndexOn)
}

func (s State) keysFrom(offset int) []string {
	return strings.Fields(s.Keys)[offset-s.LogStart:]
}

// offsetOf returns the offset of the retained record with this key, or noOffset. Keys are unique.
func (s State) offsetOf(key string) int {
	if position := slices.Index(s.keysFrom(s.LogStart), key); position >= 0 {
		return s.LogStart + position
	}
	return noOffset
}

func agrees[T comparable](reported *T, actual T) bool {
	return reported == nil || *reported == actual
}
