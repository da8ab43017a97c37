// A Cute Logger client to copy, for Go 1.27 or later. docs/http.md explains it.
//
// CUTE_SERVER lists the nodes' URLs, separated by commas. CUTE_TOKEN is a token, and CUTE_CA the
// file with the certificate of the cluster's CA.
//
// tail and consume read one partition, such as orders@0. Nodes refuse a topic's name there.
package main

import (
	"bytes"
	"cmp"
	"crypto/rand"
	"crypto/tls"
	"crypto/x509"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"log"
	"net/http"
	"net/url"
	"os"
	"strconv"
	"strings"
	"sync/atomic"
	"time"
)

const usage = `usage: go run client.go append STREAM IDEMPOTENCY_KEY VALUE
       go run client.go tail STREAM [OFFSET]
       go run client.go consume GROUP SOURCE TARGET`

const (
	defaultServers = "http://127.0.0.1:8101,http://127.0.0.1:8102,http://127.0.0.1:8103"

	pollTime    = 2 * time.Second  // how long a read waits for new records
	attemptTime = 5 * time.Second  // after this time, a node counts as frozen
	retryTime   = 2 * time.Minute  // after this time, a call gives up
	leaseTime   = 10 * time.Second // after this time, another copy takes over; a page must take less
)

type Object = map[string]any

// Record has a Value if that is UTF-8, and otherwise ValueB64. A tombstone has neither.
type Record struct {
	Offset   int64
	Value    *string
	ValueB64 string `json:"value_b64"`
}

func (r Record) Text() string {
	if r.Value == nil {
		return r.ValueB64
	}
	return *r.Value
}

type Page struct {
	ID         string
	Records    []Record
	NextOffset int64 `json:"next_offset"`
}

type Receipt struct {
	Stream      string
	Index       int64
	FirstOffset int64 `json:"first_offset"`
	LastOffset  int64 `json:"last_offset"`
}

// Problem is a node's error response.
type Problem struct {
	Code       string
	Detail     string
	Retryable  bool
	SideEffect string `json:"side_effect"`
}

func (p *Problem) Error() string { return p.Code + ": " + p.Detail }

type request struct {
	method string
	path   string
	key    string // the Idempotency-Key
	body   []byte
}

// Client is safe for concurrent use.
type Client struct {
	nodes    []string
	token    string
	http     http.Client
	lastNode atomic.Int64 // the node that responded last
}

func NewClient(servers, token, caFile string) (*Client, error) {
	c := &Client{nodes: strings.Split(servers, ","), token: token}
	c.http.Timeout = attemptTime
	if caFile != "" {
		pem, err := os.ReadFile(caFile)
		if err != nil {
			return nil, err
		}
		roots := x509.NewCertPool()
		if !roots.AppendCertsFromPEM(pem) {
			return nil, fmt.Errorf("%s contains no certificate", caFile)
		}
		c.http.Transport = &http.Transport{TLSClientConfig: &tls.Config{RootCAs: roots}}
	}
	return c, nil
}

// send sends one request to one node, and decodes the response into result.
func (c *Client) send(node int, r request, result any) (http.Header, error) {
	req, err := http.NewRequest(r.method, strings.Trim(c.nodes[node], " /")+r.path, bytes.NewReader(r.body))
	if err != nil {
		return nil, err
	}
	req.Header.Set("Content-Type", "application/json")
	if c.token != "" {
		req.Header.Set("Authorization", "Bearer "+c.token)
	}
	if r.key != "" {
		req.Header.Set("Idempotency-Key", r.key)
	}
	response, err := c.http.Do(req)
	if err != nil {
		return nil, err
	}
	defer response.Body.Close()
	body, err := io.ReadAll(response.Body)
	if err != nil {
		return nil, err
	}
	if response.StatusCode < 300 {
		return response.Header, json.Unmarshal(body, result)
	}
	var problem Problem
	if json.Unmarshal(body, &problem) != nil || problem.Code == "" {
		return nil, errors.New(response.Status) // from a proxy
	}
	return nil, &problem
}

// call sends a request to one node after another, until it succeeds or is refused for good.
func (c *Client) call(node int, r request, result any) error {
	deadline := time.Now().Add(retryTime)
	for pause := 50 * time.Millisecond; ; pause = min(2*pause, time.Second) {
		_, err := c.send(node, r, result)
		var problem *Problem
		if err == nil || errors.As(err, &problem) && !problem.Retryable && problem.SideEffect == "none" {
			c.lastNode.Store(int64(node))
			return err
		}
		if time.Now().After(deadline) {
			return fmt.Errorf("%s %s: the outcome is unknown: %v", r.method, r.path, err)
		}
		log.Printf("%s: %v; retrying", c.nodes[node], err)
		node = (node + 1) % len(c.nodes)
		time.Sleep(pause)
	}
}

func (c *Client) post(path, key string, body Object, result any) error {
	encoded, err := json.Marshal(body)
	if err != nil {
		return err
	}
	return c.call(int(c.lastNode.Load()), request{"POST", path, key, encoded}, result)
}

func (c *Client) read(node int, stream, query string) (page Page, err error) {
	err = c.call(node, request{method: "GET", path: "/v1/streams/" + stream + "/records?" + query}, &page)
	return page, err
}

// Append appends records once, however often it is called with the same key.
func (c *Client) Append(stream, key string, records ...Object) (receipt Receipt, err error) {
	if key == "" {
		return receipt, errors.New("an append needs an idempotency key")
	}
	err = c.post("/v1/streams/"+stream+"/records", key, Object{"records": records}, &receipt)
	return receipt, err
}

// findFollower returns a node that follows a leader; if there is none, any node.
func (c *Client) findFollower() int {
	for node := range c.nodes {
		header, err := c.send(node, request{method: "GET", path: "/readyz"}, &Object{})
		if err == nil && header.Get("Cute-Node") != header.Get("Cute-Leader") {
			return node
		}
	}
	return int(c.lastNode.Load())
}

// ReadOwnWrite reads the records of a receipt at a follower. With "after", it waits until it has them.
func (c *Client) ReadOwnWrite(r Receipt) ([]Record, error) {
	query := fmt.Sprintf("offset=%d&until=%d&after=%d", r.FirstOffset, r.LastOffset+1, r.Index)
	page, err := c.read(c.findFollower(), r.Stream, query)
	return page.Records, err
}

// poll waits for the page at offset, or else at the oldest record. It fails if those records were
// removed, or if the stream no longer has this id. A node that is cut off from the others refuses
// a linearizable read, so the call moves on instead of waiting there forever.
func (c *Client) poll(stream, id string, offset *int64) (Page, error) {
	query := fmt.Sprintf("limit=100&wait_ms=%d&consistency=linearizable", pollTime.Milliseconds())
	if offset != nil {
		query += fmt.Sprintf("&offset=%d", *offset)
	}
	if id != "" {
		query += "&stream_id=" + url.QueryEscape(id)
	}
	return c.read(int(c.lastNode.Load()), stream, query)
}

// Tail passes each record from offset on to handle, and waits for new ones.
func (c *Client) Tail(stream string, offset *int64, handle func(Record)) error {
	page, err := c.poll(stream, "", offset)
	for err == nil {
		for _, record := range page.Records {
			handle(record)
		}
		page, err = c.poll(stream, page.ID, &page.NextOffset)
	}
	return err
}

// Consume appends the outputs of each record of source to target, exactly once. Copies may overlap.
func (c *Client) Consume(group, source, target string, transform func(Record) []Object) error {
	member := rand.Text() // processes with the same name would share the lease
	for {
		err := c.consumePage(member, group, source, target, transform)
		var problem *Problem
		if errors.As(err, &problem) && (problem.Code == "lease_lost" || problem.Code == "transaction_undone") {
			time.Sleep(time.Second) // another copy is at work, or the group was rewound
		} else if err != nil {
			return err
		}
	}
}

func (c *Client) consumePage(member, group, source, target string, transform func(Record) []Object) error {
	var grant struct {
		Lease  int64
		ID     string
		Offset *int64 // nil for a new group
	}
	leasePath := "/v1/groups/" + group + "/streams/" + source + "/lease"
	err := c.post(leasePath, "", Object{"member": member, "ttl_ms": leaseTime.Milliseconds()}, &grant)
	if err != nil {
		return err
	}
	var first int64
	if grant.Offset != nil {
		first = *grant.Offset
	}
	page, err := c.poll(source, grant.ID, grant.Offset)
	if err != nil || page.NextOffset == first {
		return err
	}
	var records []Object
	for _, record := range page.Records {
		records = append(records, transform(record)...)
	}
	tx := Object{"commits": []Object{
		{"group": group, "stream": source, "stream_id": grant.ID, "offset": page.NextOffset, "lease": grant.Lease},
	}}
	if len(records) > 0 {
		tx["appends"] = []Object{{"stream": target, "records": records}}
	}
	return c.post("/v1/tx", fmt.Sprintf("lease-%d-%d", grant.Lease, first), tx, &Object{})
}

// toInvoices returns a record's outputs: put your logic here. It can run twice, so avoid side effects.
func toInvoices(order Record) []Object {
	if order.Value == nil && order.ValueB64 == "" {
		return nil // a tombstone
	}
	return []Object{{"value": "invoice for " + order.Text()}}
}

func printRecord(record Record) { fmt.Println(record.Offset, record.Text()) }

func run(args []string) error {
	servers := cmp.Or(os.Getenv("CUTE_SERVER"), defaultServers)
	c, err := NewClient(servers, os.Getenv("CUTE_TOKEN"), os.Getenv("CUTE_CA"))
	if err != nil {
		return err
	}
	switch {
	case len(args) == 4 && args[0] == "append":
		receipt, err := c.Append(args[1], args[2], Object{"value": args[3]})
		if err != nil {
			return err
		}
		records, err := c.ReadOwnWrite(receipt)
		for _, record := range records {
			printRecord(record)
		}
		return err
	case len(args) == 2 && args[0] == "tail":
		return c.Tail(args[1], nil, printRecord)
	case len(args) == 3 && args[0] == "tail":
		offset, err := strconv.ParseInt(args[2], 10, 64)
		if err != nil {
			return err
		}
		return c.Tail(args[1], &offset, printRecord)
	case len(args) == 4 && args[0] == "consume":
		return c.Consume(args[1], args[2], args[3], toInvoices)
	}
	return errors.New(usage)
}

func main() {
	if err := run(os.Args[1:]); err != nil {
		log.Fatal(err)
	}
}
