import java.util.List;
import org.openapitools.client.*;
import org.openapitools.client.api.*;
import org.openapitools.client.model.*;

/** The jobs of docs/http.md, with OpenAPI Generator's Java client. */
public class Guide {
  static final String PEACH = "p\u00eache";

  static void check(boolean holds) {
    if (!holds) throw new AssertionError("unexpected response");
  }

  public static void main(String[] args) throws Exception {
    var client = new ApiClient();
    client.updateBaseUri(System.getenv("CUTE_SERVER"));
    client.setRequestInterceptor(request -> request.header("Authorization", "Bearer " + System.getenv("CUTE_TOKEN")));

    var streams = new StreamsApi(client);
    for (var stream : List.of("orders", "invoices")) {
      streams.putStream(StreamsApi.APIPutStreamRequest.newBuilder().stream(stream).streamBody(new StreamBody()).build());
    }
    var change = new AlterBody().config(new StreamSettings().retentionBytes(1L << 33));
    streams.patchStream(StreamsApi.APIPatchStreamRequest.newBuilder().stream("prices").alterBody(change).build());

    var records = new RecordsApi(client);
    var orders = new Append()._if(new Condition().offset(0L))
        .addRecordsItem(new RecordInput().key("c7").value(PEACH).putHeadersItem("a", "b"))
        .addRecordsItem(new RecordInput().valueB64("/w=="));
    var first = RecordsApi.APIAppendRecordsRequest.newBuilder().stream("orders").idempotencyKey("order-17").append(orders).build();
    var receipt = records.appendRecords(first);
    check(records.appendRecords(first).getDuplicate());
    var tombstone = new Append()._if(new Condition().addUnchangedItem(new Unchanged().key("c7").since(0L)))
        .addRecordsItem(new RecordInput().key("c7").value(null));
    var second = RecordsApi.APIAppendRecordsRequest.newBuilder().stream("orders").append(tombstone).build();
    records.appendRecords(second);
    try {
      records.appendRecords(second);
      check(false);
    } catch (ApiException refusal) {
      check(refusal.getCode() == 412);
    }

    var read = ReadsApi.APIReadRecordsRequest.newBuilder().stream("orders").after(receipt.getIndex()).waitMs(5000L);
    var page = new ReadsApi(client).readRecords(read.build());
    check(page.getRecords().get(0).getValue().equals(PEACH) && page.getRecords().get(1).getValueB64().equals("/w=="));

    var groups = new GroupsApi(client);
    var acquire = GroupsApi.APIAcquireLeaseRequest.newBuilder().group("billing").stream("orders");
    var lease = groups.acquireLease(acquire.leaseBody(new LeaseBody().member("a")).build()).getLease();
    var commit = GroupsApi.APIPutOffsetRequest.newBuilder().stream("orders");
    groups.putOffset(commit.group("billing").commitBody(new CommitBody().offset(1L).lease(lease)).build());
    var tx = new Transaction()
        .addAppendsItem(new AppendPart().stream("invoices").addRecordsItem(new RecordInput().value("invoice")))
        .addCommitsItem(new CommitPart().group("billing").stream("orders").offset(page.getNextOffset()).lease(lease));
    new TxApi(client).transact(TxApi.APITransactRequest.newBuilder().idempotencyKey("lease-" + lease + "-1").transaction(tx).build());
    groups.putOffset(commit.group("audit").commitBody(new CommitBody().offset(1L)).build());

    var jobs = new JobsApi(client);
    var work = JobsApi.APIWorkJobsRequest.newBuilder().group("packers").stream("orders");
    var taken = jobs.workJobs(work.workBody(new WorkBody().take(1L)).build());
    var done = new Leased().lease(taken.getLease()).addOffsetsItem(taken.getJobs().get(0).getRecord().getOffset());
    jobs.workJobs(work.workBody(new WorkBody().addDoneItem(done)).build());
    var token = new TokenBody().name("shop").role(TokenBody.RoleEnum.READ).addStreamsItem("orders").addGroupsItem("shop");
    new TokensApi(client).createToken(TokensApi.APICreateTokenRequest.newBuilder().tokenBody(token).build());
    check(new ClusterApi(client).getCluster(ClusterApi.APIGetClusterRequest.newBuilder().build()).getLeader().equals("n1"));
  }
}
