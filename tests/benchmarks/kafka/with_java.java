// `java with_java.java NODES NUMBERS COPIES`: see `clients.py`.
// All timings are the client's defaults.

import java.io.BufferedReader;
import java.io.InputStreamReader;
import java.time.Duration;
import java.util.Collection;
import java.util.HashMap;
import java.util.List;
import java.util.Map;
import org.apache.kafka.clients.consumer.ConsumerRebalanceListener;
import org.apache.kafka.clients.consumer.KafkaConsumer;
import org.apache.kafka.clients.producer.KafkaProducer;
import org.apache.kafka.clients.producer.ProducerRecord;
import org.apache.kafka.common.TopicPartition;
import org.apache.kafka.common.serialization.StringDeserializer;
import org.apache.kafka.common.serialization.StringSerializer;

class WithJava {
    static final Duration POLL = Duration.ofMillis(50);
    static String nodes, numbers, copies;

    public static void main(String[] arguments) {
        nodes = arguments[0];
        numbers = arguments[1];
        copies = arguments[2];
        // No error is caught: a failover must not end a program that handles none.
        Thread.setDefaultUncaughtExceptionHandler((thread, error) -> {
            error.printStackTrace();
            System.exit(1);
        });
        new Thread(WithJava::copy).start();
        new Thread(WithJava::consume).start();
        new Thread(WithJava::read).start();
        produce();
    }

    static KafkaProducer<String, String> producer(Map<String, Object> more) {
        var settings = new HashMap<>(more);
        settings.put("bootstrap.servers", nodes);
        settings.put("client.id", more.isEmpty() ? "shop" : "copier");
        return new KafkaProducer<>(settings, new StringSerializer(), new StringSerializer());
    }

    static KafkaConsumer<String, String> consumer(String group) {
        Map<String, Object> settings = Map.of(
            "bootstrap.servers", nodes, "group.id", group, "isolation.level", "read_committed",
            "auto.offset.reset", "earliest", "enable.auto.commit", "false",
            "client.id", group, "group.protocol", System.getenv("GROUP_PROTOCOL"));
        return new KafkaConsumer<>(settings, new StringDeserializer(), new StringDeserializer());
    }

    static void produce() {
        try (var producer = producer(Map.of())) {
            new BufferedReader(new InputStreamReader(System.in)).lines().forEach(number ->
                producer.send(new ProducerRecord<>(numbers, number), (place, error) ->
                    System.out.println(error == null ? "sent " + number : "refused " + error)));
        }
    }

    static void copy() {
        var producer = producer(Map.of("transactional.id", numbers));
        producer.initTransactions();
        var consumer = consumer(numbers);
        consumer.subscribe(List.of(numbers), new ConsumerRebalanceListener() {
            public void onPartitionsRevoked(Collection<TopicPartition> partitions) {}

            public void onPartitionsAssigned(Collection<TopicPartition> partitions) {
                System.out.println("joined 0");
            }
        });
        while (true) {
            var records = consumer.poll(POLL);
            if (records.isEmpty()) continue;
            producer.beginTransaction();
            records.forEach(record -> producer.send(new ProducerRecord<>(copies, record.value())));
            producer.sendOffsetsToTransaction(records.nextOffsets(), consumer.groupMetadata());
            producer.commitTransaction();
        }
    }

    static void read() {
        var consumer = consumer(numbers + "-reader");
        consumer.subscribe(List.of(numbers));
        while (true) consumer.poll(POLL).forEach(each -> System.out.println("read " + each.value()));
    }

    static void consume() {
        var consumer = consumer(copies);
        consumer.subscribe(List.of(copies));
        while (true) {
            var records = consumer.poll(POLL);
            records.forEach(record -> System.out.println("seen " + record.value()));
            if (!records.isEmpty()) consumer.commitSync();
        }
    }
}
