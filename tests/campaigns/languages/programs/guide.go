// The jobs of docs/http.md, with OpenAPI Generator's Go client.
package main

import (
	"context"
	"encoding/json"
	"fmt"
	"net/http"
	"os"
	"strings"

	api "github.com/GIT_USER_ID/GIT_REPO_ID"
)

func ok[T any](result T, _ *http.Response, err error) T {
	if err != nil {
		panic(err)
	}
	return result
}

func check(holds bool) {
	if !holds {
		panic("unexpected response")
	}
}

func text(value string) api.NullableString { return *api.NewNullableString(&value) }

func main() {
	config := api.NewConfiguration()
	config.Servers = api.ServerConfigurations{{URL: os.Getenv("CUTE_SERVER")}}
	c := api.NewAPIClient(config)
	ctx := context.WithValue(context.Background(), api.ContextAccessToken, os.Getenv("CUTE_TOKEN"))

	for _, stream := range []string{"orders", "invoices"} {
		ok(c.StreamsAPI.PutStream(ctx, stream).StreamBody(*api.NewStreamBody()).Execute())
	}
	settings := api.NewStreamSettings()
	settings.SetRetentionBytes(1 << 33)
	ok(c.StreamsAPI.PatchStream(ctx, "prices").AlterBody(*api.NewAlterBody(*settings)).Execute())

	key := api.PtrString("c7")
	first := c.RecordsAPI.AppendRecords(ctx, "orders").IdempotencyKey("order-17").Append(api.Append{
		If: &api.Condition{Offset: api.PtrInt64(0)},
		Records: []api.RecordInput{
			{Key: key, Value: text("pêche"), Headers: map[string]string{"a": "b"}},
			{ValueB64: api.PtrString("/w==")},
		},
	})
	receipt := ok(first.Execute())
	check(ok(first.Execute()).Duplicate)
	tombstone := c.RecordsAPI.AppendRecords(ctx, "orders").Append(api.Append{
		If:      &api.Condition{Unchanged: []api.Unchanged{{Key: key, Since: 0}}},
		Records: []api.RecordInput{{Key: key, Value: *api.NewNullableString(nil)}},
	})
	ok(tombstone.Execute())
	_, _, err := tombstone.Execute()
	check(err.(*api.GenericOpenAPIError).Model().(api.Problem).Code == "condition_failed")

	page := ok(c.ReadsAPI.ReadRecords(ctx, "orders").After(receipt.Index).WaitMs(5000).Execute())
	check(page.Records[0].GetValue() == "pêche" && page.Records[1].GetValueB64() == "/w==")

	lease := ok(c.GroupsAPI.AcquireLease(ctx, "billing", "orders").LeaseBody(*api.NewLeaseBody("a")).Execute()).Lease
	ok(c.GroupsAPI.PutOffset(ctx, "billing", "orders").CommitBody(api.CommitBody{Offset: 1, Lease: &lease}).Execute())
	ok(c.TxAPI.Transact(ctx).IdempotencyKey(fmt.Sprintf("lease-%d-1", lease)).Transaction(api.Transaction{
		Appends: []api.AppendPart{{Stream: "invoices", Records: []api.RecordInput{{Value: text("invoice")}}}},
		Commits: []api.CommitPart{{Group: "billing", Stream: "orders", Offset: page.NextOffset, Lease: &lease}},
	}).Execute())
	ok(c.GroupsAPI.PutOffset(ctx, "audit", "orders").CommitBody(*api.NewCommitBody(1)).Execute())

	work := c.JobsAPI.WorkJobs(ctx, "packers", "orders")
	taken := ok(work.WorkBody(api.WorkBody{Take: api.PtrInt64(1)}).Execute())
	done := []api.Leased{{Lease: taken.GetLease(), Offsets: []int64{taken.Jobs[0].Record.Offset}}}
	ok(work.WorkBody(api.WorkBody{Done: done}).Execute())
	ok(c.TokensAPI.CreateToken(ctx).TokenBody(api.TokenBody{Name: "shop", Role: "read", Streams: []string{"orders"}, Groups: []string{"shop"}}).Execute())
	check(ok(c.ClusterAPI.GetCluster(ctx).Execute()).GetLeader() == "n1")

	later := strings.NewReader(`{"leader": "n1", "field_of_a_later_release": 1}`)
	check(json.NewDecoder(later).Decode(&api.Leader{}) == nil)
}
