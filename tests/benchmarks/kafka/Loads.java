import java.time.Duration;
import java.util.ArrayList;
import java.util.HashMap;
import java.util.List;
import java.util.Map;
import java.util.Random;
import java.util.Scanner;
import java.util.concurrent.Callable;
import java.util.concurrent.Executors;
import java.util.concurrent.atomic.AtomicLong;
import java.util.concurrent.atomic.AtomicReference;
import java.util.stream.IntStream;
import org.apache.kafka.clients.consumer.KafkaConsumer;
import org.apache.kafka.clients.consumer.OffsetAndMetadata;
import org.apache.kafka.clients.producer.KafkaProducer;
import org.apache.kafka.clients.producer.ProducerRecord;
import org.apache.kafka.common.TopicPartition;
import org.apache.kafka.common.serialization.ByteArrayDeserializer;
import org.apache.kafka.common.serialization.ByteArraySerializer;

/**
 * The client of `brokers.py`. One process runs all loads, so that its code stays compiled.
 *
 * <p>Each line of input is: KIND SERVERS TOPIC PARTITIONS VALUE_BYTES SECONDS. The process prints
 * "started" once it is connected, and then the result. Any failed request ends it.
 */
public record Loads(String servers, String topic, int partitions, byte[] value, double seconds) {
    static final int WRITERS = 16;
    static final int TRANSACTION_RECORDS = 12;
    static final int PIPELINED_COMMITS = 100;
    static final int STORED_BYTES = 64_000_000;
    static final Map<String, Object> AT_ONCE = Map.of("linger.ms", 0);

    public static void main(String[] arguments) throws Exception {
        for (var input = new Scanner(System.in); input.hasNextLine(); ) {
            String[] words = input.nextLine().split(" ");
            byte[] value = new byte[Integer.parseInt(words[4])];
            new Random(0).nextBytes(value);
            int partitions = Integer.parseInt(words[3]);
            var loads = new Loads(words[1], words[2], partitions, value, Double.parseDouble(words[5]));
            System.out.println(switch (words[0]) {
                case "batches" -> loads.batches(Map.of());
                case "large-batches" -> loads.batches(Map.of("batch.size", 256 * 1024));
                case "single" -> loads.singleRecords(1);
                case "writers" -> loads.singleRecords(WRITERS);
                case "transactions" -> loads.transactions();
                case "commits" -> loads.offsetCommits(1);
                case "pipelined-commits" -> loads.offsetCommits(PIPELINED_COMMITS);
                case "fill" -> loads.fill();
                case "read" -> loads.read();
                case "pause" -> loads.longestPause();
                default -> throw new IllegalArgumentException("unknown load: " + words[0]);
            });
        }
    }

    /** Returns the records per second of a producer that never waits for a response. */
    double batches(Map<String, Object> settings) throws Exception {
        try (var producer = connected(settings)) {
            var failure = new AtomicReference<Exception>();
            var record = record(null);
            double began = start();
            long count = repeat(began, () -> {
                for (int sent = 0; sent < 100; sent++) {
                    producer.send(record, (stored, error) -> failure.compareAndSet(null, error));
                }
                return 100;
            });
            producer.flush();
            if (failure.get() != null) throw failure.get();
            return count / (now() - began);
        }
    }

    /** Returns the records per second of producers that each have one record in flight. */
    double singleRecords(int writers) throws Exception {
        var producers = new ArrayList<KafkaProducer<byte[], byte[]>>();
        var threads = Executors.newCachedThreadPool();
        try {
            while (producers.size() < writers) producers.add(connected(AT_ONCE));
            double began = start();
            var running = producers.stream().map(producer -> threads.submit(() -> repeat(began, () -> {
                producer.send(record(null)).get();
                return 1;
            }))).toList();
            long count = 0;
            for (var each : running) count += each.get();
            return count / (now() - began);
        } finally {
            threads.shutdown();
            producers.forEach(KafkaProducer::close);
        }
    }

    /** Returns the commits per second of one producer. */
    double transactions() throws Exception {
        try (var producer = producer(Map.of("transactional.id", topic))) {
            Callable<Integer> commit = () -> {
                producer.beginTransaction();
                for (int sent = 0; sent < TRANSACTION_RECORDS; sent++) {
                    producer.send(record(sent % partitions));
                }
                producer.commitTransaction();
                return 1;
            };
            producer.initTransactions();
            commit.call();
            double began = start();
            return repeat(began, commit) / (now() - began);
        }
    }

    /** Returns the commits per second of a consumer that waits after every `depth` commits. */
    double offsetCommits(int depth) throws Exception {
        var bytes = new ByteArrayDeserializer();
        Map<String, Object> settings =
            Map.of("bootstrap.servers", servers, "group.id", topic, "enable.auto.commit", false);
        try (var consumer = new KafkaConsumer<>(settings, bytes, bytes)) {
            var failure = new AtomicReference<Exception>();
            var offset = new AtomicLong();
            // Kafka creates its topic of offsets at the first commit.
            consumer.commitSync(offsets(0), Duration.ofMinutes(5));
            double began = start();
            long count = repeat(began, () -> {
                for (int sent = 1; sent < depth; sent++) {
                    var next = offsets(offset.incrementAndGet());
                    consumer.commitAsync(next, (stored, error) -> failure.compareAndSet(null, error));
                }
                consumer.commitSync(offsets(offset.incrementAndGet()));
                return depth;
            });
            double rate = count / (now() - began);
            if (failure.get() != null) throw failure.get();
            var stored = consumer.committed(offsets(count).keySet());
            if (!stored.equals(offsets(count))) {
                throw new IllegalStateException("expected offset " + count + ", got " + stored);
            }
            return rate;
        }
    }

    Map<TopicPartition, OffsetAndMetadata> offsets(long offset) {
        return Map.of(new TopicPartition(topic, 0), new OffsetAndMetadata(offset));
    }

    /** Stores the records for `read`, and returns their number. */
    double fill() throws Exception {
        try (var producer = connected(Map.of())) {
            start();
            var all = IntStream.range(0, STORED_BYTES / value.length);
            var sent = all.mapToObj(each -> producer.send(record(each % partitions))).toList();
            for (var each : sent) each.get();
            return sent.size();
        }
    }

    /** Returns the records per second of a consumer that starts over whenever it is at the end. */
    double read() throws Exception {
        var bytes = new ByteArrayDeserializer();
        // The broker delays a new pass until it has answered the Fetch that waits at the end.
        Map<String, Object> settings = Map.of("bootstrap.servers", servers, "fetch.max.wait.ms", 1);
        try (var consumer = new KafkaConsumer<>(settings, bytes, bytes)) {
            List<TopicPartition> all =
                IntStream.range(0, partitions).mapToObj(each -> new TopicPartition(topic, each)).toList();
            consumer.assign(all);
            int stored = consumer.endOffsets(all).values().stream().mapToInt(Long::intValue).sum();
            double began = start();
            return repeat(began, () -> {
                all.forEach(each -> consumer.seek(each, 0));
                for (int left = stored; left > 0; ) {
                    int count = consumer.poll(Duration.ofMinutes(1)).count();
                    if (count == 0) throw new IllegalStateException(left + " records did not arrive");
                    left -= count;
                }
                return stored;
            }) / (now() - began);
        }
    }

    /** Returns the longest time for one acknowledgement, in seconds. */
    double longestPause() throws Exception {
        try (var producer = connected(Map.of())) {
            double longest = 0;
            for (double began = start(), sent = began; sent < began + seconds; sent = now()) {
                producer.send(record(null)).get();
                longest = Math.max(longest, now() - sent);
            }
            return longest;
        }
    }

    /** Repeats a step until the load's time is over, and returns the sum of its results. */
    long repeat(double began, Callable<Integer> step) throws Exception {
        long count = 0;
        while (now() < began + seconds) count += step.call();
        return count;
    }

    /** Returns a producer that has already written to every partition. */
    KafkaProducer<byte[], byte[]> connected(Map<String, Object> settings) throws Exception {
        var producer = producer(settings);
        var sent = IntStream.range(0, partitions).mapToObj(each -> producer.send(record(each)));
        for (var each : sent.toList()) each.get();
        return producer;
    }

    KafkaProducer<byte[], byte[]> producer(Map<String, Object> settings) {
        var all = new HashMap<>(settings);
        all.putAll(Map.of("bootstrap.servers", servers, "acks", "all"));
        return new KafkaProducer<>(all, new ByteArraySerializer(), new ByteArraySerializer());
    }

    ProducerRecord<byte[], byte[]> record(Integer partition) {
        return new ProducerRecord<>(topic, partition, null, value);
    }

    static double start() {
        System.out.println("started");
        return now();
    }

    static double now() {
        return System.nanoTime() / 1e9;
    }
}
