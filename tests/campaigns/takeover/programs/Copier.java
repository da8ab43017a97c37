// A transactional copier: `java Copier ADDRESS NAME INSTANCE SETTING=VALUE…`.
// It copies NAME-in to NAME-out, and handles errors as KafkaProducer's documentation advises.

import java.time.Duration;
import java.util.List;
import java.util.Properties;
import org.apache.kafka.clients.consumer.KafkaConsumer;
import org.apache.kafka.clients.producer.KafkaProducer;
import org.apache.kafka.clients.producer.ProducerRecord;
import org.apache.kafka.common.KafkaException;
import org.apache.kafka.common.errors.FencedInstanceIdException;
import org.apache.kafka.common.errors.ProducerFencedException;
import org.apache.kafka.common.errors.TimeoutException;
import org.apache.kafka.common.serialization.StringDeserializer;
import org.apache.kafka.common.serialization.StringSerializer;

class Copier {
    public static void main(String[] arguments) {
        Thread.setDefaultUncaughtExceptionHandler((thread, error) -> {
            error.printStackTrace();
            Runtime.getRuntime().halt(1);
        });
        String name = arguments[1], instance = arguments[2];
        var settings = new Properties();
        for (var word : List.of(arguments).subList(3, arguments.length)) {
            settings.put(word.split("=")[0], word.split("=")[1]);
        }
        settings.put("bootstrap.servers", arguments[0]);
        settings.put("group.id", name);
        settings.put("enable.auto.commit", "false");
        settings.put("isolation.level", "read_committed");

        var producer = new KafkaProducer<>(settings, new StringSerializer(), new StringSerializer());
        repeat(producer::initTransactions);
        var consumer = new KafkaConsumer<>(settings, new StringDeserializer(), new StringDeserializer());
        consumer.subscribe(List.of(name + "-in"));
        while (true) {
            var records = consumer.poll(Duration.ofMillis(200));
            if (records.isEmpty()) continue;
            var member = consumer.groupMetadata();
            producer.beginTransaction();
            try {
                for (var record : records) {
                    producer.send(new ProducerRecord<>(name + "-out", instance, record.value()));
                }
                repeat(() -> producer.sendOffsetsToTransaction(records.nextOffsets(), member));
                repeat(producer::commitTransaction);
            } catch (ProducerFencedException | FencedInstanceIdException fatal) {
                throw fatal;
            } catch (KafkaException error) {
                System.out.println("aborting: " + error);
                repeat(producer::abortTransaction);
                for (var partition : records.partitions()) {
                    consumer.seek(partition, records.records(partition).get(0).offset());
                }
            }
        }
    }

    static void repeat(Runnable call) {
        while (true) {
            try {
                call.run();
                return;
            } catch (TimeoutException error) {
                System.out.println("repeating: " + error);
            }
        }
    }
}
