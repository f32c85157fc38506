import com.google.protobuf.Any;
import com.google.protobuf.InvalidProtocolBufferException;
import io.grpc.Channel;
import io.grpc.Grpc;
import io.grpc.InsecureChannelCredentials;
import io.grpc.Status.Code;
import io.grpc.StatusRuntimeException;
import io.grpc.protobuf.StatusProto;
import java.util.ArrayList;
import java.util.List;
import java.util.Locale;
import java.util.Set;
import java.util.UUID;
import java.util.concurrent.TimeUnit;
import java.util.function.Function;
import malachi.v1.Common;
import malachi.v1.Common.ErrorDetail;
import malachi.v1.Fetch.FetchedRecord;
import malachi.v1.Group.PollRequest;
import malachi.v1.Group.PollResponse;
import malachi.v1.GroupServiceGrpc;
import malachi.v1.Produce.ProduceRequest;
import malachi.v1.ProduceServiceGrpc;

/**
 * Reads a topic in a consumer group, and writes each record to another topic in upper case. It uses
 * only generated stubs. A broker's failure causes no duplicates. After a failure of the worker, its
 * last page is processed again.
 */
public final class Worker {
  /** Without a deadline, a call to a frozen broker would outlast the session of 30 seconds. */
  private static final int DEADLINE_SECONDS = 8;

  private static final int LONG_POLL_MS = 3000;
  private static final int RETRY_MS = 250;

  /** One record can exceed gRPC's default of 4 MiB. */
  private static final int MAX_RESPONSE_BYTES = 16 << 20;

  /** The codes with which gRPC reports a broken connection. */
  private static final Set<Code> BROKEN =
      Set.of(Code.UNAVAILABLE, Code.DEADLINE_EXCEEDED, Code.CANCELLED, Code.INTERNAL, Code.UNKNOWN);

  private final List<Channel> brokers = new ArrayList<>();
  private int current;

  /** Brokers recognize a repeated write by these two. The ID must be new at each start. */
  private final String producer = UUID.randomUUID().toString();

  private long sequence;

  private Worker(String addresses) {
    for (String address : addresses.split(",")) {
      brokers.add(
          Grpc.newChannelBuilder(address, InsecureChannelCredentials.create())
              .maxInboundMessageSize(MAX_RESPONSE_BYTES)
              .build());
    }
  }

  /** Runs until it is stopped, or a call fails with an error that a retry cannot fix. */
  public static void main(String[] args) throws InterruptedException {
    if (args.length != 5) {
      System.err.println("usage: Worker HOST:PORT[,HOST:PORT...] INPUT OUTPUT GROUP MEMBER_NAME");
      System.exit(2);
    }
    // With a name, a restarted worker gets its ranges back at once. Each worker needs its own.
    // Without TEXT, payloads arrive as bytes, and getText() is empty.
    PollRequest join =
        PollRequest.newBuilder()
            .setTopic(args[1])
            .setGroup(args[3])
            .setName(args[4])
            .setEncoding(Common.Encoding.TEXT)
            .setWaitMs(LONG_POLL_MS)
            .build();
    Worker worker = new Worker(args[0]);
    while (true) {
      try {
        worker.consume(join, args[2]);
      } catch (StatusRuntimeException e) {
        if (detailOf(e).getReason() != Common.Reason.MEMBER_GONE) {
          throw e;
        }
        System.err.println("joining again: " + e.getMessage());
      }
    }
  }

  /** Joins the group. Each later poll commits the page before it, whose output is then stored. */
  private void consume(PollRequest join, String output) throws InterruptedException {
    PollRequest next = join;
    while (true) {
      PollResponse response = poll(next);
      var page = response.getPage();
      page.getGapsList().forEach(gap -> System.err.println("records are missing: " + gap));
      if (page.getRecordsCount() > 0) {
        produce(output, page.getRecordsList().stream().map(Worker::process).toList());
      }
      next = join.toBuilder().setMember(response.getMember()).setCursor(page.getCursor()).build();
    }
  }

  /** Put your own work here. A value that is not text is passed on unchanged. */
  private static Common.Record process(FetchedRecord in) {
    var out = Common.Record.newBuilder().setTombstone(in.getTombstone());
    if (in.hasKey()) {
      out.setKey(in.getKey());
    }
    if (in.getValue().hasText()) {
      out.getValueBuilder().setText(in.getValue().getText().toUpperCase(Locale.ROOT));
    } else if (in.hasValue()) {
      out.setValue(in.getValue());
    }
    return out.build();
  }

  private PollResponse poll(PollRequest request) throws InterruptedException {
    return retry(
        broker ->
            GroupServiceGrpc.newBlockingStub(broker)
                .withDeadlineAfter(DEADLINE_SECONDS, TimeUnit.SECONDS)
                .poll(request));
  }

  /** Each attempt sends the same request, so its records are stored once. */
  private void produce(String topic, List<Common.Record> records) throws InterruptedException {
    sequence++;
    ProduceRequest request =
        ProduceRequest.newBuilder()
            .setTopic(topic)
            .addAllRecords(records)
            .setProducer(producer)
            .setSequence(sequence)
            .build();
    retry(
        broker ->
            ProduceServiceGrpc.newBlockingStub(broker)
                .withDeadlineAfter(DEADLINE_SECONDS, TimeUnit.SECONDS)
                .produce(request));
  }

  /** Repeats a call at one broker after another. Any broker can serve any call. */
  private <T> T retry(Function<Channel, T> call) throws InterruptedException {
    while (true) {
      try {
        return call.apply(brokers.get(current));
      } catch (StatusRuntimeException e) {
        ErrorDetail detail = detailOf(e);
        if (!detail.hasRetryDelay() && !BROKEN.contains(e.getStatus().getCode())) {
          throw e;
        }
        System.err.println("retrying: " + e.getMessage());
        current = (current + 1) % brokers.size();
        var delay = detail.getRetryDelay();
        Thread.sleep(Math.max(RETRY_MS, delay.getSeconds() * 1000 + delay.getNanos() / 1_000_000));
      }
    }
  }

  /** Returns the broker's reason for an error. Several reasons share each status code. */
  private static ErrorDetail detailOf(StatusRuntimeException e) {
    for (Any detail : StatusProto.fromThrowable(e).getDetailsList()) {
      if (detail.is(ErrorDetail.class)) {
        try {
          return detail.unpack(ErrorDetail.class);
        } catch (InvalidProtocolBufferException malformed) {
          e.addSuppressed(malformed);
        }
      }
    }
    return ErrorDetail.getDefaultInstance();
  }
}
